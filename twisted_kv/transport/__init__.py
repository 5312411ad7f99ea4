"""Network connections over Perspective Broker: requests and answers as bytes, with limits and optional TLS.

Begin with ``protocol``, which names all requests, then read ``network``. ``connection`` is the calling side, and
``listener`` and ``dispatcher`` are the answering side.
"""
