"""Benchmarks of twisted-kv and other stores on one machine: ``python -m benchmarks NAME``.

Each module in this folder is one benchmark. It defines the click command ``command``, and the first line of its
docstring appears in the list of ``--help``. ``shared`` has the parts that several benchmarks use, ``peers`` the
measured systems, and ``loads`` the programs that run in processes of their own. See docs/internals/benchmarks.md.

The speed of a shared machine drifts by more than most changes gain, so do not compare two separate runs. With
``--against``, another version runs beside the package of the clone, and both take turns within each round. The value is
a commit, which runs as pure Python, or a directory that contains ``twisted_kv``, which may be compiled. The first lines
of the output name the builds. Trust a ratio only if its whole range shows the gain or the loss.
"""
