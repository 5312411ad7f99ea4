"""Reads the keys of a range in order, page by page. All kinds of Clerk use this module.

A page is merged from the answers of several groups. The merged page stops at the first point where any group's answer
was cut off, so that no key is skipped. The next page continues from there. A key that exists throughout the scan is
therefore returned exactly once, even while shards move.
"""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from operator import itemgetter
from typing import Any, Final, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from twisted_kv.client.settings import CLIENT_SETTINGS, ClientSettings
from twisted_kv.common.constants import KIB, WIRE_PART_BYTES
from twisted_kv.errors import BadRequest, NotAuthorized, WrongType
from twisted_kv.state_machine.commands import KeyRange, RangePage
from twisted_kv.state_machine.key_ranges import end_of_prefix, rest_after
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value

PAGE_BYTES: Final = WIRE_PART_BYTES - 16 * KIB
"""Small enough that the answer is sent in one part, allowing for a few bytes of overhead per key."""
LONG_PAGES: Final = 4
"""Pages after the first are longer by this factor, because each page costs a round of heartbeats."""

What = Literal["items", "keys", "entries"]
T = TypeVar("T")


class PageRequest(msgspec.Struct, frozen=True):
    """A request for the next page of a scan.

    Attributes:
        prefix: the prefix of all keys in the scan.
        is_continued: whether an earlier page returned keys without finishing the scan. The scan is then probably long,
            so larger pages are requested.
        shard: the only shard to read, or None for all shards.
        length_max: the length to which values may be truncated, or 0 for no limit.
    """

    bounds: KeyRange
    reverse: bool
    keys_max: int
    what: What
    prefix: str = ""
    is_continued: bool = False
    shard: int | None = None
    length_max: int = 0

    def shards(self, count: int) -> Collection[int]:
        """Return the shards to read in a cluster with ``count`` shards."""
        return shards_of_prefix(self.prefix, count) if self.shard is None else [self.shard]


class KeyScan:
    """The position of a scan.

    Args:
        prefix: the prefix that the keys must start with.
        start, end: the range of keys, from ``start`` (inclusive) to ``end`` (exclusive).
        reverse: whether to read in descending order.
        limit: the maximum number of keys to read.
        after: the last key of an earlier scan in the same direction, which this one continues.

    Attributes:
        request: the request for the next page, or None at the end of the scan.
        needs_permission: whether ``take`` raises NotAuthorized if the user may not read any key of the range.

    Raises:
        BadRequest, WrongType: an argument is invalid.
    """

    request: PageRequest | None
    needs_permission = True

    def __init__(
        self,
        what: What,
        prefix: str,
        start: str | None,
        end: str | None,
        reverse: bool,
        limit: int | None,
        settings: ClientSettings = CLIENT_SETTINGS,
        after: str | None = None,
    ) -> None:
        self._first_keys = settings.page_keys
        prefix = _bound(prefix)
        start, end, after = (None if text is None else _bound(text) for text in (start, end, after))
        if limit is not None and (not isinstance(limit, int) or isinstance(limit, bool) or limit < 0):
            raise BadRequest("a limit must be a whole number of 0 or more")
        rest_start, rest_end = rest_after(after, ("", None), reverse) if after else ("", None)
        first = max(prefix, start or "", rest_start)
        last = min([each for each in (end_of_prefix(prefix), end, rest_end) if each is not None], default=None)
        self._left = limit
        self.request = PageRequest((first, last), bool(reverse), self._page_keys(self._first_keys), what, prefix)
        if limit == 0 or (last is not None and first >= last):
            self.request = None

    def take(self, page: RangePage) -> Iterable[Any]:
        """Return the keys or items of the requested page, and advance ``request`` to the next page."""
        assert self.request is not None
        if page.is_forbidden and self.needs_permission:
            raise forbidden_range(self.request.prefix)
        if self._left is not None:
            self._left -= page.count
        request = self.request
        if page.rest is None or self._left == 0:
            self.request = None
        else:
            is_continued = request.is_continued or page.count > 0
            keys_max = self._page_keys(LONG_PAGES * self._first_keys if is_continued else self._first_keys)
            self.request = replace(request, bounds=page.rest, keys_max=keys_max, is_continued=is_continued)
        return page.keys if request.what == "keys" else zip(page.keys, page.values, strict=True)

    def _page_keys(self, keys_max: int) -> int:
        return keys_max if self._left is None else min(keys_max, self._left)


def forbidden_range(prefix: str) -> NotAuthorized:
    """Return the error for a scan or watch of keys that the user may not read, which would otherwise look empty."""
    which = f"that starts with {quote(prefix)}" if prefix else "in this range"
    return NotAuthorized(f"the user may not read any key {which}; an administrator can grant it")


def _bound(text: Any) -> str:
    """Validate a range bound, and return it as a plain str."""
    if not isinstance(text, str):
        raise WrongType(f"a range is given by keys, which are text, not {type(text).__name__}")
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        raise WrongType("a range cannot begin or end with a lone surrogate, which UTF-8 cannot encode")
    return str.__str__(text)


def shards_of_prefix(prefix: str, shards: int) -> Collection[int]:
    """Return the shards that can contain keys with this prefix. A prefix with a complete tag has only one.

    >>> [len([*shards_of_prefix(prefix, 128)]) for prefix in ("{42}/", "{42", "{}")]
    [1, 128, 128]
    """
    return [shard_of(prefix, shards)] if has_whole_tag(prefix) else range(shards)


def merge_pages(pages: Sequence[RangePage], request: PageRequest) -> RangePage:
    """Merge the answers of several groups to one request."""
    if len(pages) == 1 and pages[0].count <= request.keys_max:
        return pages[0]
    reverse = request.reverse
    items: list[tuple[str, Value]] = []
    for page in pages:
        items += zip(page.keys, page.values or page.keys, strict=True)
    items.sort(key=itemgetter(0), reverse=reverse)
    rests = [page.rest for page in pages if page.rest is not None]
    rest = _widest(rests, reverse) if rests else None
    if rest is not None:
        start, end = rest
        items = [item for item in items if (end is not None and item[0] >= end if reverse else item[0] < start)]
    if len(items) > request.keys_max:
        items = items[: request.keys_max]
        rest = rest_after(items[-1][0], request.bounds, reverse)
    keys = tuple([key for key, _ in items])
    values = tuple([value for _, value in items]) if request.what != "keys" else ()
    permissions = tuple([each for page in pages for each in page.permissions])
    return RangePage(
        keys, values, len(keys), rest, permissions=permissions, is_forbidden=any(page.is_forbidden for page in pages)
    )


def _widest(rests: Sequence[KeyRange], reverse: bool) -> KeyRange:
    if not reverse:
        return min(rests, key=itemgetter(0))
    ends = [end for _, end in rests if end is not None]
    return rests[0][0], max(ends) if len(ends) == len(rests) else None


class KeyIterator(AsyncIterator[T]):
    """An asynchronous iterator over the keys or items of a scan.

    Args:
        read_page: a function that reads a page, given a timeout in seconds.

    Attributes:
        scan: the position after the last page that was read.
        timeout: the timeout for each page, or None for the Clerk's timeout.
    """

    def __init__(self, read_page: Callable[..., Awaitable[RangePage]], scan: KeyScan, timeout: float | None) -> None:
        self.read_page = read_page
        self.scan = scan
        self.timeout = timeout
        self._found: deque[T] = deque()

    async def __anext__(self) -> T:
        while not self._found:
            request = self.scan.request
            if request is None:
                raise StopAsyncIteration
            page = await self.read_page(request, timeout=self.timeout)
            # Several tasks can use the iterator, and another one may have taken this page meanwhile.
            if self.scan.request is request:
                self._found += self.scan.take(page)
        return self._found.popleft()
