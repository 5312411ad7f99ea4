"""The ``--web`` server, which provides metrics, health checks, and a console for the whole cluster.

Start with ``server``, which routes the requests. The console's pages are in the ``console`` folder.
"""
