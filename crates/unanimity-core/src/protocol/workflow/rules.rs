//! The transition tables of runs, queues and schedules. `lifecycle` is for the machines of all
//! three, `function` for the function of a run, `call` for each of its calls, and `ticket` for each
//! request for a slot.
//!
//! Invariant: a rule is applied only in one of its `from` states. The rules of `function`, `call`
//! and `ticket` apply to every step, so only builds with debug assertions check their results.

/// How far a run, a queue or a schedule has come in its machine.
pub mod lifecycle {
    use crate::protocol::table::{states, transitions};

    states! {
        /// The state of the machine.
        pub enum State {
            /// No input has arrived yet.
            New,
            /// The history is being read or converted.
            Loading,
            /// It handles messages, and decides what runs next.
            Active,
            /// The run is sealed, and its parent, queues and schedule are being notified.
            Reporting,
            /// A suspension or a handover has been requested.
            Leaving,
            /// The end record has been requested.
            Ended,
        }
    }

    transitions! {
        Begin: [New] "Started", "" => Active, "record BEGIN; respond";
        Resume: [New] "Resumed", "" => Loading, "read the history and the inbox";
        Loaded: [Loading] "Read, Replied", "there is a history" => Active,
            "reopen the calls; a queue or a schedule repeats its latest decisions";
        Suspend: [Active] "any", "it has long been idle, or needs another process" => Leaving,
            "record SUSPENDED (accepted); leave";
        Seal: [Active] "any", "it has an outcome, and no open call or unread command" => Reporting,
            "record SEALED; notify the parent, the queues and the schedule, if any";
        ReportFailed: [Reporting] "Sent", "a message was not recorded" => same,
            "send all again after a pause";
        End: [Reporting] "any",
            "the messages are recorded or listed as dropped, or precede the end in a chain"
            => Ended, "record END (forced); publish; finish";
        Outdated: [Active, Reporting, Leaving, Ended] "Outdated", "a message came first" => Active,
            "read the inbox";
    }
}

/// What the worker is doing with the function of a run.
pub mod function {
    use crate::protocol::table::{states, transitions};

    states! {
        /// The state of the function.
        pub enum State {
            /// It is not in the worker.
            Absent,
            /// It is repeating its history.
            Replaying,
            /// It is receiving new events.
            Running,
            /// It is idle.
            Waiting,
            /// It was idle, and was dropped.
            Evicted,
            /// This code cannot continue the run.
            Parked,
            /// It has asked to continue as new.
            Continuing,
            /// It has returned or raised an error.
            Finished,
        }
    }

    transitions! {
        Call: [Absent, Running] "Started, IdChecked", "the run need not wait" => Running, "call it";
        Convert: [Absent] "Read", "there is no history" => Replaying,
            "convert the records of an earlier release";
        Resolve: [Absent] "any", "it is a remote start" => Running, "ask for its options";
        Prepared: [Replaying, Running] "Replied", "converted or resolved" => Absent,
            "record the history or the options";
        Replay: [Absent, Evicted, Parked] "any", "it has work, or its pause is over" => Replaying,
            "call it again; a suspect waits until its crash count is on disk";
        Deliver: [Waiting] "any", "it has a result, a message or a timer, and a slot" => Running,
            "deliver them in order";
        Wait: [Replaying, Running] "Replied", "it is idle" => Waiting,
            "record its commands (forced); start its calls, after a replay once it has caught up";
        Interrupted: [Replaying, Running] "Replied", "the worker has dropped it" => Absent,
            "evict it; replay it after a pause";
        Evict: [Waiting] "TimeReached",
            "it is costly, no call may be held back, and the run cannot be suspended" => Evicted,
            "evict it";
        Park: [Absent, Replaying, Running, Waiting, Evicted, Parked, Continuing, Finished] "any",
            "a bug, a mismatch, repeated crashes or a full history" => Parked,
            "evict it; free its slots; alert";
        Reset: [Absent, Evicted, Parked] "any", "Retry, or values must be read first" => Absent,
            "replay it as soon as possible";
        Continue: [Replaying, Running] "Replied", "it continues as new" => Continuing,
            "settle the abandoned calls";
        Restart: [Finished] "any", "with join, it has returned and left an awaited topic unread"
            => Continuing, "take the arguments of its start";
        Renew: [Continuing] "any", "no call is open" => Absent, "replace the history (forced)";
        Finish: [Replaying, Running] "Replied", "it has finished" => Finished,
            "after an error, compensate the calls in reverse order";
        Abort: [Absent, Replaying, Running, Waiting, Evicted, Parked, Continuing, Finished] "any",
            "an abort, a deadlock, or a cancellation that it cannot receive" => Absent,
            "evict it; stop the calls; compensate them unless a pivot has succeeded";
    }
}

/// What a run does with one call: a step, a transaction, a child or a compensation.
pub mod call {
    use crate::protocol::table::{states, transitions};

    states! {
        /// The activity of the call.
        pub enum State {
            /// It is not open in this machine.
            Absent,
            /// Its next task can start.
            Ready,
            /// It waits for a slot of its queue.
            Queued,
            /// It is suspected of crashes, and now runs without other suspects.
            Isolated,
            /// The worker has a task for it.
            Working,
            /// It waits for the time of its next attempt.
            Delayed,
            /// The worker could not do a task, which is repeated soon.
            Paused,
            /// Its child workflow is running.
            Delegated,
            /// This code cannot make it.
            Held,
            /// It waits for an operator.
            Parked,
        }
    }

    transitions! {
        Open: [Absent] "Replied, Read", "it is new, or the history has not completed it" => Ready,
            "record a new call (forced)";
        Enqueue: [Ready, Isolated] "any", "it has a queue, and no slot" => Queued, "ask for a slot";
        Dequeue: [Queued] "any", "its ticket is granted or released" => Ready, "decide again";
        Isolate: [Ready] "any", "the process has died twice during its attempts" => Working,
            "wait for the other suspects";
        Admit: [Working] "Answered", "no other suspect runs" => Isolated, "keep them waiting";
        Inspect: [Ready, Delayed] "any", "an earlier owner may have committed it" => Working,
            "look up its transaction";
        Inspected: [Working] "Answered", "it has not committed" => Ready, "decide again";
        Attempt: [Ready, Isolated] "any", "it may work, and is no withdrawn pivot" => Working,
            "record the start of a repeated attempt; make the attempt";
        Delegate: [Absent, Working] "Answered, Read", "its child is running" => Delegated,
            "record that once; wait for the child's report";
        Delay: [Absent, Ready, Isolated, Working] "any", "a retry is due later" => Delayed,
            "record the failure, unless it continues a long outage; free its slot";
        Pause: [Working] "Answered", "the task had no result" => Paused, "free its slot";
        Hold: [Ready, Isolated, Working] "any", "a bug, missing code or repeated crashes" => Held,
            "record a bug; park the run";
        Park: [Absent, Working] "Answered, Read", "it must succeed, and has no retries" => Parked,
            "record that once; park the run";
        Wake: [Delayed, Paused, Held] "any", "its time has come" => Ready, "decide again";
        Redrive: [Ready, Delayed, Held, Parked] "Retry", "" => Ready, "record; reset its counts";
        Interrupt: [Working] "any", "it is abandoned, and is no pivot that has begun" => same,
            "cancel the task";
        Interrupted: [Working] "Answered", "the cancelled task had no result" => Ready,
            "decide again";
        Stop: [Ready, Queued, Isolated, Delayed, Delegated, Held, Parked] "any",
            "it is an abandoned transaction or child" => Working, "stop or abort it";
        Complete: [Ready, Queued, Isolated, Working, Delayed, Paused, Delegated, Held, Parked]
            "any", "it has an outcome, is resolved or withdrawn, or is an abandoned step" => Absent,
            "record the outcome; deliver it, or compensate an abandoned call";
    }
}

/// What a queue does with one ticket.
pub mod ticket {
    use crate::protocol::table::{states, transitions};

    states! {
        /// The stage of the ticket.
        pub enum State {
            /// It is not in the queue.
            Absent,
            /// It waits for a slot.
            Requested,
            /// It has a slot.
            Granted,
            /// Its work has started.
            Started,
            /// It counts for its key, but not for `max_running`.
            Paused,
        }
    }

    transitions! {
        Admit: [Absent] "Report", "it has a claim" => Requested,
            "with debounce or replace, notify its run, which a later one may have superseded";
        Supersede: [Requested, Granted, Started, Paused] "Report of a later run",
            "it is waiting, or the later run replaces it" => same,
            "join a waiting run that is debounced; otherwise cancel the run";
        Join: [Requested] "any", "with join, it is next, and its key's holder has started" => same,
            "record (accepted); notify its run; it stays next";
        Grant: [Requested] "any", "it is next, and the limits and the workers allow it" => Granted,
            "record (accepted); notify its run";
        Start: [Granted] "Report", "started" => Started, "begin its window of the rate limit";
        Pause: [Granted, Started] "Report", "paused" => Paused, "free its slot of `max_running`";
        Release: [Requested, Granted, Started, Paused] "Report, Sent",
            "released, or its run is sealed" => Absent, "free its slots";
        Ignored: [Absent, Requested, Granted, Started, Paused] "Report", "late or repeated" => same,
            "nothing";
    }
}

/// What a schedule does about its next time.
pub mod schedule {
    use crate::protocol::table::{states, transitions};

    states! {
        /// The state of the schedule.
        #[derive(Default)]
        pub enum State {
            /// It has no open run.
            #[default]
            Idle,
            /// A time is due, but no process is known that can run it.
            Blocked,
            /// Its run may not be in the journal yet.
            Starting,
            /// Its run is open.
            Running,
        }
    }

    transitions! {
        Command: [Idle, Blocked, Starting, Running] "Define, Pause, Resume, Delete", "" => same,
            "record (accepted); it takes effect as of the time when it was sent";
        Block: [Idle] "any", "a time is due, and no worker fits" => Blocked,
            "find workers; warn once";
        Unblock: [Blocked] "FoundWorkers, a command", "a worker may fit" => Idle, "decide again";
        Skip: [Idle] "any", "a time was missed, and missed times are dropped" => same,
            "record the position (accepted)";
        Start: [Idle] "any", "a time is due" => Starting,
            "record the time and its run (accepted); start the run until that is recorded";
        Started: [Starting] "Sent", "the run is recorded" => Running, "record (accepted)";
        RunEnded: [Starting, Running] "RunEnded, Sent", "the run has finished" => Idle,
            "record (accepted)";
    }
}
