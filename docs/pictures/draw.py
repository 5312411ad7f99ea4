"""Draws the pictures of the documents: ``python docs/pictures/draw.py`` writes them beside itself.

Decides what each shows and where; a picture is a function below, named as its file. Each brings its own ground, light
or dark as its reader's system is, so it can be read on any page. Uses nothing but Python; the same text comes out
everywhere, and tests/docs compares it with what is kept.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from xml.sax.saxutils import escape

STYLE = """
text { font: 13px system-ui, "Segoe UI", "DejaVu Sans", sans-serif; fill: #1d2733; }
.small { font-size: 11.5px; fill: #55606e; }
.strong { font-weight: 600; }
.ground { fill: #fbfaf7; stroke: #dcd8ce; }
.plain { fill: #ffffff; stroke: #8a94a3; }
.one { fill: #d6e6f7; stroke: #3f75ad; }
.two { fill: #fbe3c8; stroke: #b4702a; }
.three { fill: #dcefd9; stroke: #4d8a46; }
.shut { fill: #eceae4; stroke: #a9a497; stroke-dasharray: 4 3; }
.line { stroke: #3d4856; fill: none; }
.thin { stroke: #a3abb6; fill: none; stroke-dasharray: 3 4; }
.head { fill: #3d4856; }
@media (prefers-color-scheme: dark) {
text { fill: #e6e9ee; }
.small { fill: #a9b3c0; }
.ground { fill: #1b2028; stroke: #343c48; }
.plain { fill: #252c37; stroke: #77828f; }
.one { fill: #1f3d5c; stroke: #6aa4de; }
.two { fill: #5a3a17; stroke: #dd9a52; }
.three { fill: #254a26; stroke: #7cc074; }
.shut { fill: #232830; stroke: #6a7380; }
.line { stroke: #c3cbd6; }
.thin { stroke: #5d6875; }
.head { fill: #c3cbd6; }
}
"""
HERE = Path(__file__).resolve().parent


class Picture:
    """A drawing of so many pixels, put together from boxes, words and arrows."""

    def __init__(self, width: int, height: int, title: str) -> None:
        self._parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
            f'role="img" aria-label="{escape(title)}">',
            f"<title>{escape(title)}</title>",
            f"<style>{STYLE}</style>",
            '<marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="8" markerHeight="8" orient="auto">'
            '<path class="head" d="M0 0 L8 4 L0 8 z"/></marker>',
        ]
        self.box(1, 1, width - 2, height - 2, "ground")

    def box(self, x: float, y: float, width: float, height: float, kind: str, *words: str) -> None:
        """A box; the first line of words in its middle is strong, further ones are small."""
        self._parts.append(f'<rect class="{kind}" x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="6"/>')
        top = y + height / 2 + 4.5 - 8 * (len(words) - 1)
        for number, line in enumerate(words):
            self.words(x + width / 2, top + 16 * number, line, "small" if number else "strong")

    def words(self, x: float, y: float, line: str, kind: str = "", anchor: str = "middle") -> None:
        """One line of words."""
        self._parts.append(f'<text class="{kind}" x="{x:g}" y="{y:g}" text-anchor="{anchor}">{escape(line)}</text>')

    def arrow(self, points: Sequence[tuple[float, float]], both: bool = False) -> None:
        """Along these points, with a head at its end, or at both."""
        way = " ".join(f"{x:g},{y:g}" for x, y in points)
        start = ' marker-start="url(#back)"' if both else ""
        if both:
            self._parts.append(
                '<marker id="back" viewBox="0 0 8 8" refX="1" refY="4" markerWidth="8" markerHeight="8" orient="auto">'
                '<path class="head" d="M8 0 L0 4 L8 8 z"/></marker>'
            )
        self._parts.append(f'<polyline class="line" points="{way}"{start} marker-end="url(#head)"/>')

    def thread(self, x1: float, y1: float, x2: float, y2: float) -> None:
        """A thin broken line."""
        self._parts.append(f'<path class="thin" d="M{x1:g} {y1:g} L{x2:g} {y2:g}"/>')

    def text(self) -> str:
        """The file."""
        return "\n".join([*self._parts, "</svg>"]) + "\n"


def cluster() -> Picture:
    """Who asks whom."""
    it = Picture(720, 400, "A cluster: Clerks, three controllers, two groups of three, and who asks whom")
    it.words(420, 32, "controllers: which group has which shard", "strong")
    for node in (1, 2, 3):
        it.box(245 + 120 * (node - 1), 44, 110, 40, "three", f"controller {node}")
    for gid, left, kind in ((100, 215, "one"), (101, 475, "two")):
        it.box(left, 210, 215, 168, "plain")
        it.words(left + 107, 232, f"group {gid}: half of the keys", "strong")
        for node in (1, 2, 3):
            it.box(left + 18, 244 + 43 * (node - 1), 179, 36, kind, f"member {node}{': leads' if node == 2 else ''}")
    it.box(22, 120, 120, 62, "plain", "your program", "with a Clerk")
    it.arrow([(82, 120), (82, 64), (239, 64)])
    it.words(92, 56, "which group", "small", "start")
    it.words(92, 80, "has this key?", "small", "start")
    it.arrow([(82, 182), (82, 305), (227, 305)])
    it.words(92, 296, "put, get, …", "small", "start")
    it.arrow([(322, 210), (322, 90)])
    it.arrow([(582, 210), (582, 90)])
    it.words(452, 146, "what is the next configuration?", "small")
    it.arrow([(436, 262), (469, 262)], both=True)
    it.words(452, 196, "shards that move", "small")
    it.thread(452, 200, 452, 258)
    return it


def configurations() -> Picture:
    """Shards and their owners over time."""
    it = Picture(720, 300, "A key always belongs to one shard; configurations assign shards to groups")
    it.box(22, 24, 150, 40, "plain", "key user:ada")
    it.arrow([(172, 44), (262, 44)])
    it.words(217, 36, "CRC-32", "small")
    it.words(217, 62, "modulo 8", "small")
    it.box(268, 24, 90, 40, "plain", "shard 2")
    it.words(372, 40, "fixed: a hash of the key and the number of shards,", "small", "start")
    it.words(372, 56, "here 8, usually 128", "small", "start")
    it.thread(313, 64, 387, 96)
    rows = (
        ("configuration 1", "group 100 has joined", [100] * 8),
        ("configuration 2", "101 joins: half of the shards move", [100] * 4 + [101] * 4),
        ("configuration 3", "100 leaves: the rest moves", [101] * 8),
    )
    for row, (title, said, owners) in enumerate(rows):
        top = 96 + 66 * row
        it.words(22, top + 18, title, "strong", "start")
        it.words(22, top + 36, said, "small", "start")
        for shard, gid in enumerate(owners):
            it.box(250 + 56 * shard, top, 50, 46, "one" if gid == 100 else "two", str(shard), str(gid))
    return it


def write() -> Picture:
    """A write's way."""
    it = Picture(720, 410, "A put: into the leader's log, onto the disks of a majority, applied, answered")
    lanes = (("Clerk", 80), ("leader", 280), ("follower", 460), ("follower", 630))
    for name, x in lanes:
        it.box(x - 55, 18, 110, 34, "plain" if name == "Clerk" else "one", name)
        it.thread(x, 52, x, 395 if x < 600 else 210)

    def step(y: int, one: int, other: int, said: str) -> None:
        it.arrow([(one, y), (other - (6 if other > one else -6), y)])
        it.words((one + other) / 2, y - 7, said, "small")

    step(84, 80, 280, "put, with session and sequence")
    it.box(205, 98, 150, 44, "three", "entry 18 of its log", "fsync")
    step(172, 280, 460, "entry 18")
    it.arrow([(280, 192), (624, 192)])
    it.box(393, 208, 134, 44, "three", "entry 18", "fsync")
    it.words(630, 230, "slow or failed:", "small")
    it.words(630, 246, "not waited for", "small")
    step(278, 460, 280, "saved")
    it.box(203, 292, 154, 44, "two", "committed: 2 of 3", "applied to the keys")
    step(364, 280, 80, "done")
    step(388, 280, 460, "18 is committed")
    return it


def move() -> Picture:
    """A shard's move."""
    it = Picture(
        720, 360, "A shard moves: copied while it is served, frozen for a moment, served by the new group, deleted"
    )
    it.words(22, 82, "group 100", "strong", "start")
    it.words(22, 99, "the old group", "small", "start")
    it.words(22, 262, "group 101", "strong", "start")
    it.words(22, 279, "the new group", "small", "start")
    it.box(110, 60, 90, 52, "one", "serving")
    it.box(206, 60, 230, 52, "one", "handing", "still serves, records changes")
    it.box(442, 60, 130, 52, "shut", "leaving", "frozen copy")
    it.words(638, 90, "deleted", "small")
    it.box(206, 240, 290, 52, "shut", "pulling", "rows, into its own log")
    it.box(502, 240, 196, 52, "two", "serving")
    for x in (218, 246, 346):
        it.arrow([(x, 112), (x + 26, 234)])
    it.words(262, 140, "rows", "small", "start")
    it.words(356, 178, "changes", "small", "end")
    it.arrow([(428, 240), (441, 118)])
    it.words(426, 216, "freeze", "small", "end")
    it.arrow([(470, 112), (496, 234)])
    it.words(496, 182, "the rest", "small", "start")
    it.arrow([(564, 240), (573, 118)])
    it.words(578, 182, "delete your copy", "small", "start")
    it.arrow([(110, 328), (698, 328)])
    for x, top in ((203, 112), (441, 118), (499, 292)):
        it.thread(x, top, x, 328)
    it.words(206, 346, "a configuration assigns it to 101", "small", "start")
    it.words(470, 346, "the pause", "strong")
    it.words(696, 346, "time", "small", "end")
    return it


def takeover() -> Picture:
    """A leader is gone: what the next one may hold, by Raft and by Paxos."""
    it = Picture(
        720, 392, "After a leader is gone: by Raft the fuller log wins, by Paxos the winner asks what there is"
    )
    for top, name, said in (
        (20, "Raft", "a log is one history"),
        (206, "Paxos", "a slot is a matter of its own"),
    ):
        it.words(22, top + 16, name, "strong", "start")
        it.words(74, top + 16, said, "small", "start")
    for row, (node, held) in enumerate((("member 2", "1 2 3 4"), ("member 3", "1 2"))):
        top = 46 + 60 * row
        it.words(22, top + 24, node, "", "start")
        for place, index in enumerate(held.split()):
            it.box(100 + 46 * place, top, 40, 38, "one", index)
    it.arrow([(192, 125), (258, 125), (258, 90)])
    it.words(268, 112, "vote for me?", "small", "start")
    it.words(268, 128, "no: mine has more", "small", "start")
    it.arrow([(290, 65), (474, 65)])
    it.words(488, 50, "only member 2 can lead;", "small", "start")
    it.words(488, 66, "a member with other entries", "small", "start")
    it.words(488, 82, "deletes them and copies these", "small", "start")
    it.thread(22, 192, 698, 192)
    for row, (node, held) in enumerate((("member 2", "1 2 - 4"), ("member 3", "1 2 - -"))):
        top = 234 + 76 * row
        it.words(22, top + 24, node, "", "start")
        for place, index in enumerate(held.split()):
            it.box(100 + 46 * place, top, 40, 38, "shut" if index == "-" else "two", "" if index == "-" else index)
    it.arrow([(120, 304), (120, 280)])
    it.words(130, 296, "promise me: what have you accepted from 3 on?", "small", "start")
    it.arrow([(290, 253), (474, 253)])
    it.words(382, 245, "a promise, and 4", "small")
    it.words(488, 240, "member 3 can lead:", "small", "start")
    it.words(488, 256, "it proposes 4 again as its own,", "small", "start")
    it.words(488, 272, "and a no-op in 3, where a", "small", "start")
    it.words(488, 288, "majority has accepted nothing", "small", "start")
    it.arrow([(290, 329), (474, 329)])
    for place, (index, kind) in enumerate((("1", "two"), ("2", "two"), ("no-op", "three"), ("4", "two"))):
        it.box(488 + 52 * place, 310, 46, 38, kind, index)
    return it


def lease() -> Picture:
    """A client that is suspended while it holds a lock."""
    title = "A suspended client loses its lock: lost fires, then the next client gets the lock with a higher token"
    it = Picture(720, 420, title)
    for top, name in ((30, "servers"), (138, "client A"), (234, "your data"), (330, "client B")):
        it.words(22, top + 26, name, "strong", "start")
    it.box(112, 30, 326, 42, "one", "lease of A", "ends ttl after the last renewal")
    it.box(444, 30, 254, 42, "two", "B is first in the queue")
    for x in (124, 174, 224):
        it.arrow([(x, 138), (x + 8, 78)])
    it.words(240, 94, "renewals", "small", "start")
    it.arrow([(226, 122), (390, 122)], both=True)
    it.words(308, 116, "ttl", "strong")
    it.box(104, 138, 286, 42, "one", "holds the lock, token 17", "suspended after the third renewal")
    it.box(396, 138, 200, 42, "shut", "awake again", "lost has fired")
    it.box(104, 234, 594, 42, "plain")
    it.arrow([(560, 180), (560, 228)])
    it.words(568, 208, "write with 17", "small", "start")
    it.words(560, 260, "refused: 17 < 23", "small")
    it.arrow([(470, 330), (470, 282)])
    it.words(478, 310, "write with 23", "small", "start")
    it.words(464, 260, "accepted", "small")
    it.box(150, 330, 288, 42, "shut", "waits for the lock")
    it.box(444, 330, 254, 42, "two", "holds the lock, token 23")
    it.arrow([(104, 396), (698, 396)])
    it.words(696, 412, "time", "small", "end")
    return it


def pair() -> Picture:
    """A two-server group loses a server, which comes back."""
    it = Picture(
        720, 320, "A two-server group: one server fails, the controllers let the other go on alone, both vote again"
    )
    for top, name in ((24, "controllers"), (128, "server 2"), (222, "server 1")):
        it.words(22, top + 28, name, "strong", "start")
    it.box(200, 24, 250, 46, "three", "server 2 may go on alone", "the first one that asks")
    it.box(110, 128, 120, 46, "one", "follows")
    it.box(236, 128, 108, 46, "shut", "hears nothing")
    it.box(350, 128, 228, 46, "two", "leads alone", "writes are on one disk")
    it.box(584, 128, 114, 46, "one", "leads")
    it.box(110, 222, 120, 46, "one", "leads")
    it.box(236, 222, 222, 46, "shut", "down or cut off", "answers nothing")
    it.box(464, 222, 114, 46, "plain", "catches up")
    it.box(584, 222, 114, 46, "one", "follows")
    it.arrow([(318, 128), (318, 76)])
    it.words(310, 104, "may I?", "small", "end")
    it.arrow([(346, 70), (346, 122)])
    it.words(354, 104, "yes", "small", "start")
    for x, start, end in ((122, 222, 180), (476, 174, 216), (596, 174, 216)):
        it.arrow([(x, start), (x, end)])
        it.words(x + 8, 202, "what it lacks" if x == 476 else "every write", "small", "start")
    it.arrow([(110, 290), (698, 290)])
    it.words(290, 308, "the pause", "strong")
    it.words(696, 308, "time", "small", "end")
    for x in (233, 347):
        it.thread(x, 268, x, 290)
    return it


PICTURES: tuple[Callable[[], Picture], ...] = (cluster, configurations, write, move, takeover, lease, pair)


def drawn() -> dict[Path, str]:
    """File → what belongs into it."""
    return {HERE / f"{draw.__name__}.svg": draw().text() for draw in PICTURES}


if __name__ == "__main__":
    for path, text in drawn().items():
        path.write_text(text, encoding="utf-8")
