"""The order of waiting requests."""

from collections import Counter
from random import Random

from twisted_kv.common.scheduling.fair_order import FairOrder, Share


def drain(order, cost=0):
    taken = []
    while order:
        taken.append(order.first())
        order.take(taken[-1], cost)
    return taken


def test_a_user_waits_for_one_request_of_a_user_with_many_new_connections():
    order, many, one = FairOrder(), Share(), Share(Share())
    for number in range(20):
        order.add(Share(many), number)
    order.add(one, "first")
    order.add(one, "second")
    assert drain(order, 10)[:5] == [0, "first", 1, "second", 2]


def test_an_idle_caller_accumulates_no_credit():
    order, busy, idle = FairOrder(), Share(), Share()
    for _ in range(100):
        order.charge(busy, 10)
    for number in range(3):
        order.add(busy, f"busy {number}")
        order.add(idle, f"idle {number}")
    assert drain(order, 10) == ["idle 0", "busy 0", "idle 1", "busy 1", "idle 2", "busy 2"]


def test_a_rejected_caller_keeps_its_position_for_one_request():
    order, busy, rejected, new = FairOrder(), Share(), Share(), Share()
    order.charge(new, 0)
    order.add(rejected, "late")
    order.discard("late")
    for _ in range(100):
        order.charge(busy, 10)
    for share, request in [(new, "new"), (rejected, "again"), (rejected, "next")]:
        order.add(share, request)
    assert drain(order, 10) == ["again", "new", "next"]


def test_costs_are_shared_among_users_and_then_among_their_callers():
    random, order, user, used = Random(1), FairOrder(), Share(), Counter()
    shares = {"alone": Share(), "large": Share(user), "small": Share(user)}
    for number in range(3000):
        for name, share in shares.items():
            order.add(share, (name, number))
    for _ in range(2000):
        name, _ = request = order.first()
        order.take(request, cost := random.randint(1, 100 if name == "large" else 10))
        used[name] += cost
    assert abs(used["large"] - used["small"]) <= 100 and abs(2 * used["alone"] - used.total()) <= 100


def test_the_order_holds_exactly_the_waiting_requests():
    random, order, users, waiting = Random(1), FairOrder(), [None, Share(), Share()], []
    shares = [Share(random.choice(users)) for _ in range(8)]
    for number in range(1000):
        if not waiting or random.random() < 0.5:
            order.add(random.choice(shares), number, random.random())
            waiting.append(number)
        elif random.random() < 0.5:
            order.take(waiting.pop(random.randrange(len(waiting))), random.randrange(3))
        else:
            order.discard(waiting.pop(random.randrange(len(waiting))))
        assert sorted(order) == waiting and bool(order) == bool(waiting)
