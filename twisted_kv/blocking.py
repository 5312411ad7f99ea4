"""Thread-safe clients whose calls block. See docs/programming/clients.md.

    with Clerk("tcp:127.0.0.1:7000") as clerk:
        clerk.put("k", "v")

The other public names are available here too: ``from twisted_kv.blocking import Clerk, Lock, Put, Unavailable``. Lease,
Lock, Once, Watch, LiveDict, JobQueue, Job, Topic and Tx are the blocking versions that this Clerk returns.
"""

from twisted_kv.adapters import shared_names
from twisted_kv.adapters.blocking_client import Clerk, ControllerClerk, Tx
from twisted_kv.adapters.blocking_collections import Job, JobQueue, LiveDict
from twisted_kv.adapters.blocking_coordination import Lease, Lock, Once, Watch
from twisted_kv.adapters.blocking_topics import ConsumedEvent, Consumer, Topic, TopicReader
from twisted_kv.adapters.blocking_typed import TypedClerk
from twisted_kv.adapters.shared_names import *  # noqa: F403

__all__ = ["Clerk", "ControllerClerk", "Job", "JobQueue", "Lease", "LiveDict", "Lock", "Once", "Tx", "Watch"]
__all__ += ["ConsumedEvent", "Consumer", "Topic", "TopicReader", "TypedClerk"]
__all__ += shared_names.__all__
