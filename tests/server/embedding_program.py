"""Embeds three controllers, sets the wall clock, and stops the leader: ``python embedding_program.py STEP PORT …``.

The steps run in a thread, since the timers of the program itself follow the wall clock.
"""

import gc
import json
import sys
import time
from pathlib import Path

ELECTION_SECONDS = 30
wall_clock, step = time.time, 0
time.time = lambda: wall_clock() + step  # before Twisted is imported


def main(step_seconds, *ports):
    from twisted.internet import reactor
    from twisted.internet.defer import DeferredList, ensureDeferred, succeed
    from twisted.internet.threads import blockingCallFromThread, deferToThread
    from twisted.spread import pb

    from twisted_kv.replica.log.ready_loop import Replica
    from twisted_kv.server import controller
    from twisted_kv.testing import RealStore

    def replaced():
        return {name: value for name, value in vars(reactor).items() if callable(getattr(type(reactor), name, None))}

    async def role_at(port):
        factory = pb.PBClientFactory()
        reactor.connectTCP("127.0.0.1", port, factory)
        status = await (await factory.getRootObject()).callRemote("status")
        factory.disconnect()
        return status["role"]

    def wait_for_leader():
        end = time.monotonic() + ELECTION_SECONDS
        while time.monotonic() < end:
            time.sleep(0.2)
            for port in services:
                if blockingCallFromThread(reactor, lambda port=port: ensureDeferred(role_at(port))) == "leader":
                    return port
        return None

    def trial():
        global step
        leader = services.pop(wait_for_leader())
        began = leader._reactor.seconds()
        step = step_seconds
        passed = round(leader._reactor.seconds() - began, -2)
        reactor.callFromThread(leader.stopService)
        has_new_leader = wait_for_leader() is not None
        with RealStore():
            names = [name for name, value in replaced().items() if before.get(name) is not value]
        result = {"replaced": names, "seconds_passed_in_step": passed, "has_new_leader": has_new_leader}
        result["frozen"] = gc.get_freeze_count() > frozen
        Path("result").write_text(json.dumps(result))

    Replica.transfer_leadership = lambda self: succeed(None)  # so that only a timer can begin an election
    before, frozen, services = replaced(), gc.get_freeze_count(), {}
    peers = [f"--peer={node}=tcp:127.0.0.1:{port}" for node, port in enumerate(ports, 1)]
    for node, port in enumerate(ports, 1):
        options = controller.Options()
        options.parseOptions([f"--node={node}", f"--data=c{node}", f"--listen=tcp:{port}:interface=127.0.0.1", *peers])
        services[port] = service = controller.makeService(options)
        service.startService()
    reactor.addSystemEventTrigger(
        "before", "shutdown", lambda: DeferredList([s.stopService() for s in services.values()])
    )
    deferToThread(trial).addErrback(lambda failure: failure.printTraceback()).addBoth(lambda _: reactor.stop())
    reactor.run()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
