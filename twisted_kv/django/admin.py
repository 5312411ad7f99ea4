"""Registers the admin's pages (admin_pages) if the site has a task backend of ours."""

import django
from django.contrib import admin

lazy from twisted_kv.django.admin_pages import register
lazy from twisted_kv.django.task_listing import our_backends

if django.VERSION >= (6, 0) and our_backends():
    register(admin.site)
