"""Two servers of python-socketio that share their clients' rooms."""

import threading
import time

import socketio
from where import URL

arrived = threading.Event()


class Receiver(socketio.RedisManager):
    def _handle_emit(self, message):
        arrived.set()


server = socketio.Server(client_manager=Receiver(URL), async_mode="threading")
server.manager.initialize()
time.sleep(1)
socketio.RedisManager(URL, write_only=True).emit("news", {"a": 1}, room="lobby")
assert arrived.wait(5), "the message has not arrived"
