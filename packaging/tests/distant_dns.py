#!/usr/bin/env python3
"""distant_dns.py ADDRESS SERVER: passes DNS queries over UDP on to a server, with the delay of another site."""

import socket
import socketserver
import sys
import time

DELAY_S = 0.02


class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        query, listener = self.request
        time.sleep(DELAY_S)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as upstream:
            upstream.settimeout(5)
            upstream.sendto(query, (sys.argv[2], 53))
            listener.sendto(upstream.recv(65535), self.client_address)


socketserver.ThreadingUDPServer((sys.argv[1], 53), Relay).serve_forever()
