"""The Redis commands, with a module for each data type. Start with ``table``.

Most commands are functions of a view (redis/execution/view), and receive their keys in the stored form.
"""
