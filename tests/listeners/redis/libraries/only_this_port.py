"""A plugin of pytest for the suites of others: some of their tests would connect to default addresses."""

import os
import socket

_connect = socket.socket.connect


def connect(self, address):
    if address != ("127.0.0.1", int(os.environ["REDIS_PORT"])):
        raise ConnectionRefusedError(f"{address} is not the server under test")
    _connect(self, address)


socket.socket.connect = connect
