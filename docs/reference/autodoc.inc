% The public names, for Sphinx. docs/generate.py writes the summary in api.md from this list.

## twisted_kv

```{eval-rst}
.. autoclass:: twisted_kv.Clerk
   :members: get, put, append, delete, put_hash, increment, entry, update, transact, transaction, get_many, put_many, delete_many, delete_prefix, exists, touch, items, keys, count, watch, live_dict, lease, lock, semaphore, election, once, leader, queue, topic, typed, scan, configuration, close
   :inherited-members:

.. autoclass:: twisted_kv.ControllerClerk
   :members: join, leave, move, readdress, query, set_user, edit_user, remove_user, users, set_quota, remove_quota, quotas, audit, probe, owner, close

.. autoclass:: twisted_kv.Credentials
```

## twisted_kv.asyncio

```{eval-rst}
.. autoclass:: twisted_kv.asyncio.Clerk
   :members: get, put, append, delete, put_hash, increment, entry, update, transact, transaction, get_many, put_many, delete_many, delete_prefix, exists, touch, items, keys, count, watch, live_dict, lease, lock, semaphore, election, once, leader, queue, topic, typed, scan, configuration, close
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.ControllerClerk
   :members: join, leave, move, readdress, query, set_user, edit_user, remove_user, users, set_quota, remove_quota, quotas, audit, probe, owner, close
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.TypedClerk()
   :members: get, entry, put, update, get_many, put_many, items, live_dict, queue, topic, get_in, put_in, enqueue_in, publish_in, encode, decode
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Watch()
   :members: next, started, position, close
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Tx()
   :members: get, exists, get_many, items, keys, count, put, append, delete, increment, enqueue, publish, finish, require
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Lease()
   :members: ttl, is_lost, lost, revoke
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Lock()
   :members: acquire, release, holders, token, is_lost, lost, seconds_left
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Once()
   :members: done_by, finish
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.LiveDict()
   :members: changed, close
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.JobQueue()
   :members: put, next, count, counts, jobs, cancel, retry, retry_all, clear
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Job()
   :members: finish, give_back, fail, is_lost
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Topic()
   :members: publish, consumer, follow, position, info, delete
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.TopicReader()
   :members: next, close
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.Consumer()
   :members: next, seek, skip_missed, delete, close
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.asyncio.ConsumedEvent()
   :members: finish, give_back
   :no-index-entry:
```

## twisted_kv.blocking

```{eval-rst}
.. autoclass:: twisted_kv.blocking.Clerk
   :members: get, put, append, delete, put_hash, increment, entry, update, transact, transaction, get_many, put_many, delete_many, delete_prefix, exists, touch, items, keys, count, watch, live_dict, lease, lock, semaphore, election, once, leader, queue, topic, typed, scan, configuration, close, futures
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.ControllerClerk
   :members: join, leave, move, readdress, query, set_user, edit_user, remove_user, users, set_quota, remove_quota, quotas, audit, probe, owner, close
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.TypedClerk()
   :members: get, entry, put, update, get_many, put_many, items, live_dict, queue, topic, get_in, put_in, enqueue_in, publish_in, encode, decode
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Watch()
   :members: next, position, close
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Tx()
   :members: get, exists, get_many, items, keys, count, put, append, delete, increment, enqueue, publish, finish, require
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Lease()
   :members: ttl, is_lost, revoke
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Lock()
   :members: acquire, release, holders, token, is_lost, seconds_left
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Once()
   :members: done_by, finish
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.LiveDict()
   :members: changed, close
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.JobQueue()
   :members: put, next, next_future, exchange, count, counts, jobs, cancel, retry, retry_all, clear
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Job()
   :members: finish, give_back, fail, is_lost
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Topic()
   :members: publish, consumer, follow, position, info, delete
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.TopicReader()
   :members: next, close
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.Consumer()
   :members: next, seek, skip_missed, delete, close
   :inherited-members:
   :no-index-entry:

.. autoclass:: twisted_kv.blocking.ConsumedEvent()
   :members: finish, give_back
   :no-index-entry:
```

## Parts of a transaction

```{eval-rst}
.. autoclass:: twisted_kv.Is

.. autoclass:: twisted_kv.Put

.. autoclass:: twisted_kv.Append

.. autoclass:: twisted_kv.Delete

.. autoclass:: twisted_kv.Increment

.. autoclass:: twisted_kv.Enqueue

.. autoclass:: twisted_kv.Publish

.. autoclass:: twisted_kv.Get
```

## Results

```{eval-rst}
.. autoclass:: twisted_kv.Entry()

.. autoclass:: twisted_kv.TypedClerk()
   :members: get, entry, put, update, get_many, put_many, items, live_dict, queue, topic, get_in, put_in, enqueue_in, publish_in, encode, decode
   :inherited-members:

.. autoclass:: twisted_kv.TypedEntry()

.. autoclass:: twisted_kv.Transacted()

.. autoclass:: twisted_kv.Change()
   :members: position

.. autoclass:: twisted_kv.KeyWatch()
   :members: next, position, close

.. autoclass:: twisted_kv.Tx()
   :members: get, exists, get_many, items, keys, count, put, append, delete, increment, enqueue, publish, finish, require
   :inherited-members:

.. autoclass:: twisted_kv.Lease()
   :members: lost, seconds_left, revoke

.. autoclass:: twisted_kv.Lock()
   :members: acquire, release, holders, is_lost, lost, seconds_left

.. autoclass:: twisted_kv.Holders()

.. autoclass:: twisted_kv.Once()
   :members: finish

.. autoclass:: twisted_kv.LiveDict()
   :members: complete, changed, close

.. autoclass:: twisted_kv.JobQueue()
   :members: put, next, count, counts, jobs, cancel, retry, retry_all, clear

.. autoclass:: twisted_kv.Job()
   :members: finish, give_back, fail, is_lost, lost

.. autoclass:: twisted_kv.JobCounts()

.. autoclass:: twisted_kv.StoredJob()

.. autoclass:: twisted_kv.Topic()
   :members: publish, consumer, follow, position, info, delete

.. autoclass:: twisted_kv.TopicReader()
   :members: next, close
   :inherited-members:

.. autoclass:: twisted_kv.Consumer()
   :members: next, seek, skip_missed, delete, close

.. autoclass:: twisted_kv.TopicEvent()
   :members: value

.. autoclass:: twisted_kv.ConsumedEvent()
   :members: finish, give_back

.. autoclass:: twisted_kv.TopicInfo()

.. autoclass:: twisted_kv.QuotaStatus()

.. autoclass:: twisted_kv.Configuration()
   :members: groups

.. autoclass:: twisted_kv.Scanned()

.. autoclass:: twisted_kv.Users()

.. autoclass:: twisted_kv.User()

.. autoclass:: twisted_kv.Audited()

.. autoclass:: twisted_kv.Record()

.. autoclass:: twisted_kv.Iam()

.. autoclass:: twisted_kv.Owner()
```

## Errors

```{eval-rst}
.. autoexception:: twisted_kv.KVError
   :members: text, described

.. autoexception:: twisted_kv.OutcomeUnknown

.. autoexception:: twisted_kv.Unavailable

.. autoexception:: twisted_kv.Closed

.. autoexception:: twisted_kv.LockHeld

.. autoexception:: twisted_kv.GroupFull
   :members: gid

.. autoexception:: twisted_kv.QuotaExceeded
   :members: quota, prefix

.. autoexception:: twisted_kv.Overloaded

.. autoexception:: twisted_kv.NotAuthorized

.. autoexception:: twisted_kv.BadRequest

.. autoexception:: twisted_kv.KeyTooLong

.. autoexception:: twisted_kv.ValueTooLarge

.. autoexception:: twisted_kv.WrongType

.. autoexception:: twisted_kv.Conflict

.. autoexception:: twisted_kv.LeaseLost

.. autoexception:: twisted_kv.EventsMissed

.. autoexception:: twisted_kv.NoSuchGroup

.. autoexception:: twisted_kv.NoSuchShard

.. autoexception:: twisted_kv.GroupExists

.. autoexception:: twisted_kv.StartRefused
```

## Django

```{eval-rst}
.. autofunction:: twisted_kv.django.get_clerk
.. autofunction:: twisted_kv.django.get_async_clerk
```

## Dramatiq

```{eval-rst}
.. autoclass:: twisted_kv.dramatiq.Broker
   :members: send_in, finish_in, join, flush, flush_all, close
```

## OpenTelemetry

```{eval-rst}
.. autofunction:: twisted_kv.telemetry.instrument

.. autofunction:: twisted_kv.telemetry.uninstrument
```

## MapReduce

```{eval-rst}
.. autofunction:: twisted_kv.mapreduce.run

.. autoclass:: twisted_kv.mapreduce.Replaced()

.. autoexception:: twisted_kv.mapreduce.JobFailed

.. autofunction:: twisted_kv.dask.read
```

## twisted_kv.testing

```{eval-rst}
.. autoclass:: twisted_kv.testing.RealStore
   :members:

.. autoclass:: twisted_kv.testing.SimulatedCluster
   :members:

.. autoclass:: twisted_kv.testing.SimulatedClerk()

.. autoclass:: twisted_kv.testing.RecordedHistory()
   :members:

.. autoclass:: twisted_kv.testing.TransactionHistory
   :members:

.. autoclass:: twisted_kv.testing.RecordedTransaction()
   :members:

.. autoexception:: twisted_kv.testing.NotSerializable

.. autoexception:: twisted_kv.testing.Misused

.. autoexception:: twisted_kv.testing.NotLinearizable

.. autoexception:: twisted_kv.testing.Stuck

.. autoexception:: twisted_kv.testing.StoreBroken
```
