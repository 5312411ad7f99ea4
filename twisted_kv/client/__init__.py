"""The client library, with calls that return Deferreds. ``adapters`` builds the public clients on it.

Begin with ``clerk``, the client for keys; ``controller_clerk`` is the client for administration. A call is built in
``calls`` or ``coordination``, collected with others in ``batching``, and sent to a leader by ``routing``.
"""
