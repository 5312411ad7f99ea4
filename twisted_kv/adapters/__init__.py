"""The public clients for Twisted, asyncio and blocking programs.

Start with ``deferred``, which connects the Clerk of ``twisted_kv.client`` to a real network. ``asyncio_client`` runs it
on an event loop, and ``blocking_client`` runs that loop in a thread.
"""
