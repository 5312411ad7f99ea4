"""Network connections over Perspective Broker, which carry requests and answers as bytes, with optional TLS.

Start with ``protocol``, which lists all requests, then read ``network``. ``connection`` is the client side, and
``listener`` and ``dispatcher`` are the server side.
"""
