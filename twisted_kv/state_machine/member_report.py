"""What the leader of a group tells an administrator about its members: who they are, and how far each of them is."""

from __future__ import annotations

import msgspec

from twisted_kv.codec import Malformed
from twisted_kv.state_machine.members import Members


class ServerProgress(msgspec.Struct, frozen=True):
    """How far a server is, as its leader sees it.

    Attributes:
        answers: whether it has answered lately.
        behind: committed entries that it lacks; None: unknown.
        fetched_bytes: received so far of the data of another server, which it copies if the log is not enough.
        total_bytes: size of all keys and values; only beside ``fetched_bytes``.
        is_copy: whether it is a learner in place of a voter whose directory was lost.
    """

    node: int
    answers: bool
    behind: int | None = None
    fetched_bytes: int = 0
    total_bytes: int = 0
    is_copy: bool = False

    @property
    def text(self) -> str:
        """The progress in words.

        >>> ServerProgress(4, True, 12).text, ServerProgress(4, True, None, 2_000_000, 9_000_000).text
        ('12 entries behind', 'has copied 2.0 of about 9.0 MB')
        """
        if not self.answers:
            return "no answer"
        if self.fetched_bytes:
            return f"has copied {self.fetched_bytes / 1e6:.1f} of about {self.total_bytes / 1e6:.1f} MB"
        if self.behind is None:
            return "has just been reached"
        return f"{self.behind} entries behind" if self.behind else "up to date"


class MembersReport(Members, frozen=True):
    """The members, and the progress of all but the leader.

    Attributes:
        leader: number of the server that answers; 0: the answer contains no progress.
    """

    leader: int = 0
    progress: tuple[ServerProgress, ...] = ()


def report_of(members: Members, leader: int = 0, progress: tuple[ServerProgress, ...] = ()) -> MembersReport:
    """Return the members with their progress."""
    return MembersReport(**msgspec.structs.asdict(members), leader=leader, progress=progress)


def encode_report(report: MembersReport) -> str:
    """Return a report as JSON; read as Members it is valid too."""
    return msgspec.json.encode(report).decode()


def parse_report(text: str) -> MembersReport:
    """Return the report from JSON; without a progress if the text contains only Members.

    Raises:
        Malformed: it is neither.
    """
    try:
        return msgspec.json.decode(text, type=MembersReport)
    except msgspec.DecodeError as error:
        raise Malformed(f"a list of members that cannot be read: {error}") from None
