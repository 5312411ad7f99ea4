"""The commands of ``twisted-kv``: their arguments, help texts and output.

Each module adds a section to the help, or a part of one; ``COMMANDS`` in ``cli.main`` lists which commands it has.
Begin with ``get`` in ``data``, the simplest command.
"""
