"""The ``twisted-kv`` commands, with their arguments, help text and output.

Each module provides a section of the help, or part of one. ``COMMANDS`` in ``cli.command_groups`` lists each module's
commands. Start with ``get`` in ``data``, the simplest command.
"""
