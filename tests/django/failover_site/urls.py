"""Views that use the session, the cache and a task."""

from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path

from tests.django.failover_site import new_tasks
from tests.django.failover_site.tasks import announce, pack, ship


def log_in(request, name):
    request.session.cycle_key()
    request.session.update({"user": name, "visits": 0})
    return JsonResponse({})


def order(request):
    if "user" not in request.session:
        return JsonResponse({}, status=403)
    request.session["visits"] += 1
    number = cache.incr("orders")
    cache.set(f"last/{request.session['user']}", [number])
    return JsonResponse({"visits": request.session["visits"], "number": number, "task": ship.enqueue(number).id})


def live_order(request):
    cache.add("orders", 0, timeout=None)
    announce("ordered", number := cache.incr("orders"))
    return JsonResponse({"number": number, "task": getattr(new_tasks, "wrap", pack).enqueue(number).id})


urlpatterns = [path("login/<name>", log_in), path("order", order), path("live-order", live_order)]
