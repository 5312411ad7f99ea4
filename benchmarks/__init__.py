"""Benchmarks of twisted-kv and other stores on one machine: ``python -m benchmarks NAME``.

Each module in this folder is one benchmark. It defines the click command ``command``, and the first line of its
docstring appears in the list of ``--help``. ``shared`` has the parts that several benchmarks use, ``peers`` the
measured systems, and ``loads`` the programs that run in processes of their own. See docs/internals/benchmarks.md.
"""
