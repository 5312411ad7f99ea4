"""The admin's pages for queues, schedules and tasks. They read the store, so they replace ModelAdmin's views."""

import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import wraps
from math import inf
from typing import Any, Final

from django.conf import settings
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME, ActionForm
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.contrib.admin.utils import quote, unquote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpResponseRedirect
from django.template.defaultfilters import pluralize
from django.template.response import TemplateResponse
from django.urls import path, reverse
from django.utils.http import urlencode

from twisted_kv.blocking import KVError
from twisted_kv.client.coordination.stored_jobs import JOB_STATES
from twisted_kv.django import task_listing
from twisted_kv.django.connection import get_clerk
from twisted_kv.django.models import QueueEntry, ScheduleEntry, TaskEntry
from twisted_kv.django.schedules import ScheduleState
from twisted_kv.django.task_listing import ListedTask, find_task, list_jobs, list_results, our_backends, queue_names
from twisted_kv.django.task_records import parse_time

ACTIONS: Final = {"retry": ("failed",), "cancel": ("waiting", "delayed", "failed")}
"""Maps each action to the states in which a job accepts it."""
_PAST_TENSES: Final = {"retry": "Retried", "cancel": "Canceled"}


def register(site: Any) -> None:
    """Add the pages to an AdminSite."""
    for model, page in ((QueueEntry, QueueAdmin), (ScheduleEntry, ScheduleAdmin), (TaskEntry, TaskAdmin)):
        site.register(model, page)


class StoreAdmin(admin.ModelAdmin):
    """The permissions, URLs and error handling of a model that has no table."""

    def has_view_permission(self, request: Any, obj: Any = None) -> bool:
        return bool(request.user.has_perm(f"twisted_kv.view_{self.opts.verbose_name}"))

    def has_add_permission(self, request: Any, obj: Any = None) -> bool:
        return False

    has_change_permission = has_delete_permission = has_add_permission

    def get_urls(self) -> list[Any]:
        return [self.route("", self.changelist_view, "changelist")]

    def route(self, pattern: str, view: Callable[..., Any], name: str) -> Any:
        """Return a URL pattern whose view requires the view permission, and reports the store's errors."""

        @wraps(view)
        def guarded(request: Any, **kwargs: str) -> Any:
            if not self.has_view_permission(request):
                raise PermissionDenied
            try:
                return view(request, **kwargs)
            except KVError as error:
                self.message_user(request, f"A request to the store failed: {error.text}", messages.ERROR)
                response = self.render(request, "base", title="The store did not complete the request")
                response.status_code = 503
                return response

        return path(pattern, self.admin_site.admin_view(guarded), name=f"twisted_kv_{self.opts.model_name}_{name}")

    def render(self, request: Any, template: str, **context: Any) -> Any:
        """Return a page with the site's usual context."""
        request.current_app = self.admin_site.name
        usual = {
            "title": self.opts.verbose_name_plural.capitalize(),
            "opts": self.opts,
            "cl": {"opts": self.opts},
            "media": self.media,
            "has_backends": len(our_backends()) > 1,
            "allowed": [action for action in ACTIONS if _may(request, action)],
        }
        context = self.admin_site.each_context(request) | usual | context
        return TemplateResponse(request, f"admin/twisted_kv/{template}.html", context)

    def tasks_url(self, **filters: str) -> str:
        """Return the URL of the task list."""
        url = reverse("admin:twisted_kv_taskentry_changelist", current_app=self.admin_site.name)
        return f"{url}?{urlencode({name: value for name, value in filters.items() if value})}".removesuffix("?")

    def task_url(self, reference: str) -> str:
        """Return the URL of a task's page."""
        name = "admin:twisted_kv_taskentry_change"
        return str(reverse(name, args=[quote(_printable(reference))], current_app=self.admin_site.name))

    def log(self, request: Any, id: str, name: str, message: str) -> None:
        """Record an action in the admin's history."""
        LogEntry.objects.create(
            user_id=request.user.pk,
            content_type=get_content_type_for_model(self.model),
            object_id=id,
            object_repr=_printable(name)[:200],
            action_flag=CHANGE,
            change_message=message,
        )


class QueueAdmin(StoreAdmin):
    """Shows the number of tasks in each queue, and retries all failed ones."""

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        queues = {
            f"{alias}/{name}": (alias, name, backend.job_queue(name))
            for alias, backend in our_backends().items()
            for name in queue_names(backend)
        }
        if request.method == "POST":
            if not _may(request, "retry"):
                raise PermissionDenied
            if (reference := request.POST.get("retry")) not in queues:
                raise Http404("There is no such queue.")
            _, name, queue = queues[reference]
            text = f"Retried {(count := queue.retry_all())} failed task{pluralize(count)}."
            self.log(request, reference, name, text)
            self.message_user(request, text, messages.SUCCESS)
            return HttpResponseRedirect(request.path)
        rows = []
        for reference, (alias, name, queue) in queues.items():
            counts = queue.counts()
            cells = [
                (getattr(counts, each), self.tasks_url(backend=alias, queue=name, state=each)) for each in JOB_STATES
            ]
            url = self.tasks_url(backend=alias, queue=name)
            rows.append(
                {"reference": reference, "alias": alias, "name": name, "url": url, "cells": cells, "counts": counts}
            )
        return self.render(request, "queues", rows=rows, states=JOB_STATES)


class ScheduleAdmin(StoreAdmin):
    """Shows the schedules in the settings, with their last and next runs."""

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        rows, now = [], time.time()
        for alias, backend in our_backends().items():
            for name, schedule in backend.parsed_options.schedules.items():
                stored = get_clerk().get(backend.stored_name(name, "schedule"), None)
                state = ScheduleState(now, "") if stored is None else ScheduleState.decode(stored)
                is_current = state.rule == schedule.rule and not state.is_removed
                due = schedule.next_after(state.handled_until if is_current else now)
                row = {"alias": alias, "name": name, "schedule": schedule, "is_current": is_current}
                row |= {"next": None if due == inf else _as_datetime(due), "is_overdue": due < now - 60}
                row |= {"last_at": state.last_run and _as_datetime(state.last_run)}
                if (last := backend.find_record(state.last_task or "")) is not None:
                    task = ListedTask(alias, last.queue, last.id, last)
                    row |= {"last": task, "last_url": self.task_url(task.reference)}
                rows.append(row)
        return self.render(request, "schedules", rows=rows)


class TaskAdmin(StoreAdmin):
    """Lists, shows, retries and cancels tasks."""

    def get_urls(self) -> list[Any]:
        return [*super().get_urls(), self.route("<path:object_id>/change/", self.task_view, "change")]

    def changelist_view(self, request: Any, extra_context: Any = None) -> Any:
        if request.method == "POST":
            return self._act(request)
        backends = our_backends()
        given = {name: request.GET.get(name, "").strip() for name in ("backend", "queue", "state", "q")}
        if (backend := backends.get(given["backend"] or next(iter(backends), ""))) is None:
            raise Http404("There is no such task backend.")
        names, position = queue_names(backend), _printable(request.GET.get("from", ""))[:200]
        if given["queue"] not in ("", *names) or given["state"] not in ("", "successful", *JOB_STATES):
            raise Http404("There is no such queue or state.")
        if given["state"] in JOB_STATES:
            page = list_jobs(
                backend, [given["queue"]] if given["queue"] else names, given["state"], given["q"], position
            )
        else:
            page = list_results(backend, given["queue"], bool(given["state"]), given["q"], position)

        def choices(name: str, values: list[str], **reset: str) -> list[dict[str, Any]]:
            return [
                {
                    "display": (value.capitalize() if name == "state" else value) or "All",
                    "selected": value == (backend.alias if name == "backend" else given[name]),
                    "query_string": self.tasks_url(**given | reset | {name: value}),
                }
                for value in values
            ]

        filters = {"state": choices("state", ["", *JOB_STATES, "successful"]), "queue": choices("queue", ["", *names])}
        if len(backends) > 1:
            filters["backend"] = choices("backend", [*backends], queue="")
        form = ActionForm(auto_id=None)
        actions = [(action, f"{action.capitalize()} selected tasks") for action in ACTIONS if _may(request, action)]
        form.fields["action"].choices = [("", "---------"), *actions]
        rows = [self._row(task) for task in page.tasks]
        selectable = [row for row in rows if row["selection"]]
        return self.render(
            request,
            "tasks",
            cl={"opts": self.opts, "has_filters": True, "result_list": selectable, "result_count": len(selectable)},
            action_form=form if actions and selectable else None,
            actions_selection_counter=True,
            selection_note=f"0 of {len(selectable)} selected",
            rows=rows,
            given=given,
            filters=filters,
            searched_max=page.examined,
            first_url=position and self.tasks_url(**given),
            next_url=page.next and self.tasks_url(**given, **{"from": page.next}),
        )

    def task_view(self, request: Any, object_id: str) -> Any:
        """Show one task with its arguments and tracebacks."""
        if request.method == "POST":
            return self._act(request)
        if (task := find_task(unquote(object_id))) is None:
            self.message_user(request, "That task has no job, and its result has expired.", messages.WARNING)
            return HttpResponseRedirect(self.tasks_url())
        record, job = task.record, task.job
        facts: dict[str, Any] = {"ID": task.id, "State": task.state.capitalize(), "Queue": task.queue}
        times, values, errors = {}, {}, []
        if record is not None:
            facts |= {"ID": record.id, "Backend": task.alias, "Priority": record.priority}
            facts |= {"Attempts": len(record.worker_ids) or (job and job.attempts) or 0}
            facts |= {"Workers": ", ".join(dict.fromkeys(record.worker_ids)) or "-"}
            if record.unknown_since is not None:
                facts["Waiting for"] = "a worker whose code has this task and accepts its arguments"
            times = {"Enqueued": record.enqueued_at, "Run after": record.run_after, "Started": record.started_at}
            times |= {"Last attempt": record.last_attempted_at, "Finished": record.finished_at}
            values = {"Arguments": record.args, "Keyword arguments": record.kwargs}
            values |= {"Return value": record.return_value} if record.status == "SUCCESSFUL" else {}
            errors = record.errors[::-1]
        if job is not None and job.error and not errors:  # the result has expired
            errors = [(job.error, job.traceback or job.error)]
        return self.render(
            request,
            "task",
            title=_printable(task.name),
            row=self._row(task),
            original=_printable(task.id),
            has_view_permission=True,
            facts={name: _printable(str(value)) for name, value in facts.items()},
            times={name: parse_time(text) for name, text in times.items() if text},
            values={
                name: _printable(json.dumps(value, indent=2, ensure_ascii=False)) for name, value in values.items()
            },
            errors=[(_printable(name), _printable(traceback)) for name, traceback in errors],
            actions=[
                action for action, states in ACTIONS.items() if job and job.state in states and _may(request, action)
            ],
        )

    def _row(self, task: ListedTask) -> dict[str, Any]:
        call = ""
        if task.record is not None:
            parts = [*map(repr, task.record.args), *[f"{name}={value!r}" for name, value in task.record.kwargs.items()]]
            call = ", ".join(parts)
        texts = {"id": task.id, "name": task.name, "queue": task.queue, "call": call, "error": task.error}
        # The selection includes the state, so that a stale page cannot cancel a task that was retried meanwhile.
        is_selectable = task.job is not None and task.job.state in ACTIONS["cancel"]
        return {name: _printable(text[:300]) for name, text in texts.items()} | {
            "state": task.state,
            "enqueued_at": task.enqueued_at,
            "url": self.task_url(task.reference),
            "selection": _printable(f"{task.state}/{task.reference}") if is_selectable else "",
        }

    def _act(self, request: Any) -> Any:
        """Retry or cancel the selected tasks. Canceling cannot be undone, so it asks first."""
        action, back = request.POST.get("action"), HttpResponseRedirect(request.get_full_path())
        selections = request.POST.getlist(ACTION_CHECKBOX_NAME)[: task_listing.PAGE_TASKS]
        if action not in ACTIONS or not selections:
            self.message_user(request, "Select an action and at least one task.", messages.WARNING)
            return back
        if not _may(request, action):
            raise PermissionDenied
        tasks = []
        for state, _, reference in (each.partition("/") for each in selections):
            task = find_task(reference, needs_job=True)
            if task and task.job and task.job.state == state and state in ACTIONS[action]:
                tasks.append(task)
        if action == "cancel" and tasks and "confirmed" not in request.POST:
            return self.render(request, "cancel", title="Cancel tasks?", rows=[*map(self._row, tasks)])
        count = sum(self._change(request, action, task) for task in tasks)
        if count:
            self.message_user(request, f"{_PAST_TENSES[action]} {count} task{pluralize(count)}.", messages.SUCCESS)
        if left := len(selections) - count:
            reason = "no longer in the state that was shown" if action == "cancel" else "not failed"
            text = f"Skipped {left} task{pluralize(left)} that {pluralize(left, 'is,are')} {reason}."
            self.message_user(request, text, messages.WARNING)
        return back

    def _change(self, request: Any, action: str, task: ListedTask) -> bool:
        assert task.job is not None
        backend = our_backends()[task.alias]
        queue = backend.job_queue(task.queue)
        if is_changed := (queue.retry if action == "retry" else queue.cancel)(task.job.id):
            self.log(request, task.reference, f"{task.name} {task.id}", f"{_PAST_TENSES[action]}.")
            if action == "cancel":
                backend.find_record(task.id)  # stores the cancellation, which listing the task does not
        return is_changed


def _may(request: Any, action: str) -> bool:
    return bool(request.user.has_perm(f"twisted_kv.{action}_task"))


def _as_datetime(unix_time: float) -> datetime:
    return datetime.fromtimestamp(unix_time, UTC if settings.USE_TZ else None)


def _printable(text: str) -> str:
    """Escape lone surrogates, which a page cannot contain, and characters that would hide or reorder text."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() or each in "\n\t" else ascii(each)[1:-1] for each in text)
