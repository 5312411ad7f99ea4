"""A task that only the second version of the site has."""

import os

from django.tasks import task

from tests.django.failover_site.tasks import announce

if os.environ.get("SITE_VERSION") == "2":

    @task
    def wrap(order):
        announce("done", order)
