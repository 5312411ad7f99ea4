"""Clients for asyncio, whose calls are coroutines. See docs/programming/clients.md.

    async with Clerk("tcp:127.0.0.1:7000") as clerk:
        await clerk.put("k", "v")

The other public names are available here too: ``from twisted_kv.asyncio import Clerk, Lock, Put, Unavailable``. Lease,
Lock, Once, Watch, LiveDict, JobQueue, Job, Topic and Tx are the asyncio versions that this Clerk returns.
"""

if __name__ == "asyncio":
    # This directory is first in sys.path, because Python was started in it or runs a file of it as a script. The
    # program meant the standard library's asyncio.
    import os
    import sys
    from importlib import import_module

    here = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [path for path in sys.path if os.path.abspath(path or os.getcwd()) != here]
    del sys.modules["asyncio"]
    import_module("asyncio")
else:
    from twisted_kv.adapters import shared_names
    from twisted_kv.adapters.asyncio_client import Clerk, ControllerClerk, Tx
    from twisted_kv.adapters.asyncio_collections import Job, JobQueue, LiveDict
    from twisted_kv.adapters.asyncio_coordination import Lease, Lock, Once, Watch
    from twisted_kv.adapters.asyncio_topics import ConsumedEvent, Consumer, Topic, TopicReader
    from twisted_kv.adapters.asyncio_typed import TypedClerk
    from twisted_kv.adapters.shared_names import *  # noqa: F403

    __all__ = ["Clerk", "ControllerClerk", "Job", "JobQueue", "Lease", "LiveDict", "Lock", "Once", "Tx", "Watch"]
    __all__ += ["ConsumedEvent", "Consumer", "Topic", "TopicReader", "TypedClerk"]
    __all__ += shared_names.__all__
