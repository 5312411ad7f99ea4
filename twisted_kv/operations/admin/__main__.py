"""``python -m twisted_kv.operations.admin``, the former name of ``python -m twisted_kv.cli``."""

from twisted_kv.cli.all_commands import main

main()
