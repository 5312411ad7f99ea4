"""Runs three hosts under constant load with a fault every minute: ``python tests/endurance/run.py --minutes 120``."""

import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "hosts"))
from endurance_command import main

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.exit(main(sys.argv[1:]))
