"""Clients whose calls block, for any number of threads. See docs/programming/clients.md.

    with Clerk("tcp:127.0.0.1:7000") as clerk:
        clerk.put("k", "v")

All other names are here too, for example ``from twisted_kv.blocking import Clerk, Lock, Put, Unavailable``. The Lease,
Lock, Once, Watch, LiveDict, JobQueue, Job and Tx here are those that this Clerk returns.
"""

from twisted_kv.adapters import shared_names
from twisted_kv.adapters.blocking_client import Clerk, ControllerClerk, Tx
from twisted_kv.adapters.blocking_collections import Job, JobQueue, LiveDict
from twisted_kv.adapters.blocking_coordination import Lease, Lock, Once, Watch
from twisted_kv.adapters.shared_names import *  # noqa: F403

__all__ = ["Clerk", "ControllerClerk", "Job", "JobQueue", "Lease", "LiveDict", "Lock", "Once", "Tx", "Watch"]
__all__ += shared_names.__all__
