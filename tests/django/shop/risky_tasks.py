"""Tasks that misbehave. They run in a real worker, and talk to the test through the store."""

import asyncio
import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time

from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started

from twisted_kv.django import get_clerk

started_here = []


@receiver(task_started)
def on_start(task_result, **_):
    started_here.append(task_result.id)


@receiver(task_finished)
def on_finish(task_result, **_):
    error = sys.exception()
    get_clerk().put(f"finished/{task_result.id}", f"{task_result.status} {error and type(error).__name__}")


def note_start(context, *pids):
    get_clerk().put(f"started/{context.task_result.id}", " ".join(map(str, [os.getpid(), *pids])))


@task(takes_context=True)
def wait_for(context, key):
    note_start(context)
    while not get_clerk().exists(key):
        time.sleep(0.02)
    return context.task_result.id in started_here


@task(takes_context=True)
async def sleep_async(context):
    await asyncio.to_thread(note_start, context)
    await asyncio.sleep(1000)


@task(takes_context=True)
def crash(context, how):
    if (child := os.fork()) == 0:  # it must neither hide the crash nor outlive it
        time.sleep(1000)
    note_start(context, child)
    ctypes.CDLL(None).exit(3) if how == "exit" else signal.raise_signal(signal.SIGKILL)


@task
def nap(seconds):
    time.sleep(seconds)


@task
def kill_the_worker(seconds):
    time.sleep(seconds)
    os.kill(int(os.environ["WORKER_PID"]), signal.SIGKILL)
    time.sleep(1000)


@task(takes_context=True, time_limit=1)
def hang(context, how):
    try:
        note_start(context, subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"]).pid)
        if how == "deaf":
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            ctypes.PyDLL(None).sleep(1000)
        time.sleep(1000)
    except Exception:
        return "swallowed"


@task
def hold_the_gil(seconds):
    ctypes.PyDLL(None).sleep(seconds)


@task
def end_a_child():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(1000,))
    child.start()
    child.terminate()
    child.join()
    return [child.exitcode, multiprocessing.get_start_method()]


@task
def process_id():
    return os.getpid()
