"""Runs a blocking iterator in a thread, so that reading and decompressing overlap with the use of its items."""

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from threading import Condition, Thread


def read_ahead[T](items: Generator[T], size_of: Callable[[T], int], size_max: int) -> Iterator[T]:
    """Yield the items, and then raise their exception, if any. At most ``size_max`` and one more item are waiting.

    The thread is a daemon, because a read that hangs must not delay the exit.

    >>> [*read_ahead((letter for letter in "abc"), len, 2)]
    ['a', 'b', 'c']
    """
    waiting, changed = deque[tuple[T, int]](), Condition()
    size, has_ended, failures = 0, False, list[BaseException]()

    def read() -> None:
        nonlocal size, has_ended
        try:
            with closing(items):
                for item in items:
                    added = max(1, size_of(item))
                    with changed:
                        waiting.append((item, added))
                        size += added
                        changed.notify()
                        while size >= size_max and not has_ended:
                            changed.wait()
                        if has_ended:
                            return
        except BaseException as error:
            failures.append(error)
        with changed:
            has_ended = True
            changed.notify()

    Thread(target=read, daemon=True).start()
    try:
        while True:
            with changed:
                changed.wait_for(lambda: waiting or has_ended)
                if not waiting:
                    break
                item, removed = waiting.popleft()
                size -= removed
                changed.notify()
            yield item
    finally:
        with changed:
            has_ended = True
            changed.notify()
    if failures:
        raise failures[0]
