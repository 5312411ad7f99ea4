"""The client library, with calls that return Deferreds. ``adapters`` builds the public clients on it.

Start with ``clerk``, the client for keys; ``controller_clerk`` is the administration client. A call is built in
``calls`` or ``coordination``, batched with others in ``batching``, and sent to a leader by ``routing``.
"""
