"""Stores for testing an application.

============================  =============================================================================
If the application uses       Test it with
============================  =============================================================================
``twisted_kv.asyncio``        ``RealStore``, a real-time server in a thread (``kv_store`` in pytest)
``twisted_kv.blocking``       ``RealStore``
``twisted_kv`` (Deferreds)    ``SimulatedCluster``, with fault injection and virtual time, or ``RealStore``
============================  =============================================================================

    def test_greeting(kv_store):  # this fixture needs no import and no conftest.py
        with twisted_kv.blocking.Clerk(kv_store.endpoint) as clerk:
            my_application(clerk)

    def test_greeting_with_faults():
        with SimulatedCluster(seed=1) as cluster:
            clerk = cluster.clerk()
            cluster.run(my_deferred_application(clerk))
            cluster.history.check()

Neither store runs or imports a reactor. See docs/programming/testing.md. The names in this module are public, but the
underlying ``twisted_kv.simulation`` package may change in any version.
"""

lazy from twisted_kv.simulation.checkers.serializability import NotSerializable, RecordedTransaction, TransactionHistory
lazy from twisted_kv.simulation.cluster.recorded_client import Misused, NotLinearizable, RecordedHistory, SimulatedClerk
lazy from twisted_kv.testing.real_store import RealStore
lazy from twisted_kv.testing.real_store import default_store as default_store
lazy from twisted_kv.testing.simulated_cluster import SimulatedCluster, StoreBroken, Stuck

__all__ = [
    "Misused",
    "NotLinearizable",
    "NotSerializable",
    "RealStore",
    "RecordedHistory",
    "RecordedTransaction",
    "SimulatedClerk",
    "SimulatedCluster",
    "StoreBroken",
    "Stuck",
    "TransactionHistory",
]
