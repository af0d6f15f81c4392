"""How running work is stopped, and the order of a shutdown.

Leaders, periodic jobs and queue workers are called *work* here. Read work.py and waits.py first. The tasks that run the
work belong to their client, in `coord._client.background`, and the exit handler is `coord._core.shutdown`.

::

    work           the rule by which each kind of task is stopped, and the table of the work that is running
    waits          every wait of a shutdown
    signals        the handlers of SIGTERM
    allowance      how long asyncio jobs and periodic runs may go on after a stop
    delayed_exit   lets those finish before SIGTERM's exit
    foreground     gives an asyncio ``run()`` time to clean up after that signal
    graceful       holds a stop back from the run of a periodic job

`tests/e2e/shutdown` states these rules as a function, and checks their combinations.

SIGTERM
-------

The signal stops all workers, and begins the allowance of each asyncio worker and of each periodic run in progress. An
allowance ends early with a second SIGTERM, or with the loss of a guard around the work. The ``run()`` of an asyncio
worker holds everything else back until its jobs have ended.

Then the main thread gets `SystemExit`, and blocks stop their work as they are left. In an event loop with a job or a
periodic run in progress, that exit comes only after the steps in `delayed_exit`.

Closing a client, and the exit of the interpreter
-------------------------------------------------

A pin keeps the work's own keys after `close`, but not after an exit; see `Ledger`. The waits here also let the work
save its progress, and keep the locks that it has taken. A thread cannot be killed, so for a blocking client,
`BackgroundTasks._finish_work` presses harder in each of these steps:

1. Ask the work to stop. This sets `ended` on the guard of a leader or a periodic job, and a worker takes no more jobs.
2. Wait for `waits.stopped_task`, after a worker's grace period. Work whose block has already run out of time is not
   waited for again.
3. If any work is still running, make the client's waits and recipes raise `ClosedError`, in every thread. This wakes
   a function that waits for a lock, a job, a watch or a view. It can still write through its guard.
4. Make those writes fail too, `waits.stopped_work` after the work was first stopped, but at least `waits.stopped_task`
   after step 3. This ends a function that keeps writing and never checks `ended`. A worker's jobs can write for as long
   as they are owned.
5. Wait without a limit. An exit skips this for workers, because their jobs are delivered again.

At exit, partitioners then get their grace period for `on_release`.

Only then does the caller, `Client.close` or `coord.shutdown`, revoke the leases. If one of the steps is interrupted,
as by a second Ctrl-C, it revokes nothing while work is running. `close` also stops all other tasks in step 1, but waits
for them only in step 2. At exit, they keep running meanwhile.

An asyncio client cancels its tasks in step 1, which also ends their waits, so it has no steps 3 and 4. It then waits
briefly for each ``run()`` that something else has cancelled. It closes even if `close` is cancelled, but pins the
locks that its work has taken, in any task, because a cleanup may be using them.

Designs that fail
-----------------

*Cancel only the main task on SIGTERM, and raise the exit last.* This is shorter, but coord cannot know which tasks a
job needs. A `TaskGroup` in the main task cancels the writer that a job waits for, and a pool around a `gather()` closes
under it. Finding the main task also takes private names of asyncio.

*Raise the exit immediately, and shield the jobs.* `asyncio.run` then cancels the tasks that those rely on.

*Stop leaders only after the jobs.* A supervisor may kill the process before they have saved their progress.

*Begin each allowance when its own work is stopped.* The waits then add up, and no longer fit the supervisor's limit.

*Shorten the 25 seconds, or interrupt a thread.* The first takes the last write from a correct leader with long steps.
The second corrupts the objects that the thread shares.
"""
