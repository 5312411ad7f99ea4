"""The former name of ``twisted_kv.cli.all_commands``, which installed ``twisted-kv`` scripts still import."""

from twisted_kv.cli.all_commands import main as main
