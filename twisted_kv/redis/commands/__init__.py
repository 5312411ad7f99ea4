"""The commands of Redis, with a module for each type of value. Begin with ``table``.

Most commands are functions of a view (redis/execution/view), and get their keys in the stored form.
"""
