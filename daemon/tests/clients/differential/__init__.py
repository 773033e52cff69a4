"""Sends the same random calls to Consul and to Konsul, and compares what they return.

`calls` and `reads` generate the steps, `clusters` starts both products, and `side` sends a request to one of them. `compare` finds
the differences between two replies, `known` has those that the manual names, and `search` runs and shrinks sequences.
"""
