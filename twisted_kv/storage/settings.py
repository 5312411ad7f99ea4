"""The internal limits of a data file. Servers use the defaults; tests and the simulator pass others."""

from dataclasses import dataclass
from typing import Final

from twisted_kv.common.constants import MIB
from twisted_kv.state_machine.rows import BATCH_ROWS


@dataclass(frozen=True, slots=True)
class StorageSettings:
    """The step sizes of a data file's maintenance.

    Attributes:
        merged_rows: the approximate number of rows that are merged in one step.
        merged_bytes: the approximate size of the rows that are merged in one transaction.
        shrunk_bytes: the free space that a file releases in one transaction, and the most data that is copied to do so.
    """

    merged_rows: int = BATCH_ROWS
    merged_bytes: int = 4 * MIB
    shrunk_bytes: int = 4 * MIB

    def __post_init__(self) -> None:
        assert min(self.merged_rows, self.merged_bytes, self.shrunk_bytes) > 0, "each step must make progress"


STORAGE_SETTINGS: Final = StorageSettings()
