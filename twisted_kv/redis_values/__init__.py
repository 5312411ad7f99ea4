"""The form in which the keys and values of Redis are stored. The listener and the commands that copy keys share it.

Begin with ``stored_keys``. ``tree`` is the form of all collections.
"""
