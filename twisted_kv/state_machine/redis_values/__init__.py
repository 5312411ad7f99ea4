"""The storage format of Redis keys and values, shared by the Redis listener and the commands that copy keys.

Start with ``stored_keys``. ``tree`` implements the B+ tree that stores every collection.
"""
