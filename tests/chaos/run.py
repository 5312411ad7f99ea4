"""Injects faults into real server processes: ``python -m tests.chaos.run --minutes 10 --seed 7`` (README.md)."""

from tests.chaos.chaos_command import main

if __name__ == "__main__":
    main()
