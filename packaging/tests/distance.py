#!/usr/bin/env python3
"""distance.py TAP TAP MILLISECONDS: passes frames between two TAP devices, and adds this round-trip time.

Not every kernel has netem, which would do the same.
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000


def open_tap(name):
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return tap


def main():
    near, far = map(open_tap, sys.argv[1:3])
    delay_s = int(sys.argv[3]) / 2000
    in_flight = collections.deque()
    while True:
        timeout_s = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for tap in select.select([near, far], [], [], timeout_s)[0]:
            in_flight.append((time.monotonic() + delay_s, far if tap == near else near, os.read(tap, 65536)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, tap, frame = in_flight.popleft()
            os.write(tap, frame)


main()
