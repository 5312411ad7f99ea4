"""Uses the store before gunicorn forks its workers."""

from django.core.cache import cache
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
cache.add("orders", 0, timeout=None)
