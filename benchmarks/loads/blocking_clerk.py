"""One thread with the blocking Clerk: ``python -m benchmarks.loads.blocking_clerk``, with a client's environment."""

from collections.abc import Callable, Sequence

from benchmarks.loads.dialogue import VALUE, one_by_one, serve
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from twisted_kv import Enqueue
from twisted_kv.blocking import Clerk

ADDED_AT_ONCE = 200


def main(clerk: Clerk) -> None:
    """Serve the loads."""
    queue = clerk.queue("jobs")

    def lock(key: str) -> None:
        with clerk.lock(key):
            pass

    def add_jobs(count: int) -> None:
        for added in range(0, count, ADDED_AT_ONCE):
            clerk.transact(then=[Enqueue("jobs", VALUE)] * min(ADDED_AT_ONCE, count - added))

    def do_job(_: str) -> None:
        with queue.next():
            pass

    def put_in_lock(count: int) -> Sequence[float] | None:
        with clerk.lock("puts"):
            return one_by_one(calls["put"])(count)

    calls: dict[str, Callable[[str], object]] = {
        "put": lambda key: clerk.put(key, VALUE),
        "get": clerk.get,
        "lock": lock,
        "job": do_job,
    }
    serve({name: one_by_one(call) for name, call in calls.items()} | {"add-jobs": add_jobs, "put-in-lock": put_in_lock})


if __name__ == "__main__":
    with Clerk(timeout=TIMEOUT_SECONDS) as connected:
        main(connected)
