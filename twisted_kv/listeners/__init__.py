"""The listeners for clients other than the Clerk: plain Perspective Broker, etcd and Redis.

Start with ``access``, which authenticates and authorizes the clients of every listener, including the Clerk's.
"""
