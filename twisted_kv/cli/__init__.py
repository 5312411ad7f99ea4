"""The ``twisted-kv`` command line, which parses arguments, runs a command, and prints its result.

Start with the commands, in ``commands``. They get their connections from ``options``, run on the reactor through
``command_runner``, and print through ``render``. The longer ones do their work in ``twisted_kv.operations.admin``.
``main`` imports only the requested command, so that simple commands start quickly.
"""

import gc
import signal
import sys
from typing import NoReturn

from twisted_kv.cli.signal_exit import INTERRUPTED, exit_at_once, exit_interrupted


def start() -> NoReturn:
    """Run ``twisted-kv``. Ctrl-C ends it without a traceback, even while its modules are being imported."""
    try:
        is_default = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if is_default:  # an exception can be lost in imported modules
            signal.signal(signal.SIGINT, exit_at_once)
        gc.disable()  # the imports create many long-lived objects, and no garbage
        from twisted_kv.cli.main import import_commands, main

        import_commands(sys.argv[1:])
        gc.freeze()
        gc.enable()
        if is_default:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        main()
    except KeyboardInterrupt:
        exit_interrupted()
    except SystemExit as ending:
        if ending.code != INTERRUPTED:
            raise
        exit_interrupted()
