"""A Django site with the settings of docs/other-clients/redis.md: ``python django_site.py PORT URL``."""

import re
import sys
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
from django.http import HttpRequest, JsonResponse
from django.urls import path

DOCUMENT = Path(__file__).resolve().parents[3] / "docs" / "other-clients" / "redis.md"


def visit(request: HttpRequest) -> JsonResponse:
    own = request.session["visits"] = request.session.get("visits", 0) + 1
    cache.add("visits", 0, 3600)
    names = [f"{request.GET['name']}/{part}" for part in ("first", "second")]
    before = [*cache.get_many(names).values()]
    cache.set_many(dict.fromkeys(names, own), 3600)
    return JsonResponse({"own": own, "before": before, "all": cache.incr("visits")})


urlpatterns = [path("", visit)]

if __name__ == "__main__":
    port, url = sys.argv[1:]
    [block] = re.findall(r"^```python\n(CACHES.*?)^```$", DOCUMENT.read_text(), re.S | re.M)
    documented: dict[str, Any] = {}
    exec(block.replace("redis://127.0.0.1:6379", url), {}, documented)
    assert documented["CACHES"]["default"]["LOCATION"].startswith(url)
    # The machine may be slow.
    documented["CACHES"]["default"]["OPTIONS"] = {"socket_timeout": 120}
    middleware = ["django.contrib.sessions.middleware.SessionMiddleware"]
    settings.configure(
        SECRET_KEY="test", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__, MIDDLEWARE=middleware, **documented
    )
    execute_from_command_line(["site", "runserver", "--noreload", f"127.0.0.1:{port}"])
