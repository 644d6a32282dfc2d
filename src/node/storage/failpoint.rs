//! Failpoints: a test kills a node with `SIGKILL` at a chosen step of a write. Without the feature
//! `failpoints` they compile to nothing.

/// A step at which a node can be killed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Point(&'static str);

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident = $name:literal,)*) => {
        $($(#[$doc])* pub const $point: Point = Point($name);)*

        /// All failpoints.
        pub const ALL: [Point; [$($name),*].len()] = [$($point),*];
    };
}

points! {
    /// Before a batch of commands is proposed.
    BEFORE_PROPOSE = "before_propose",
    /// Before a batch of the log is written.
    BEFORE_LOG_WRITE = "before_log_write",
    /// After a batch of the log is written, before it is synced.
    BEFORE_LOG_SYNC = "before_log_sync",
    /// After a batch of the log is synced, before it is acknowledged.
    BEFORE_LOG_ACK = "before_log_ack",
    /// Before committed entries are applied.
    BEFORE_APPLY = "before_apply",
    /// After entries are applied, before their outcomes are returned.
    BEFORE_OUTCOME = "before_outcome",
    /// After an outcome reached the node that received the request, before it replies to the
    /// client.
    BEFORE_REPLY = "before_reply",
    /// Before a vote is written.
    BEFORE_VOTE = "before_vote",
    /// After a vote is synced, before it is sent.
    AFTER_VOTE = "after_vote",
    /// Before a checkpoint of the state, which precedes a purge of the log.
    BEFORE_CHECKPOINT = "before_checkpoint",
    /// After a checkpoint of the state, before the log is purged.
    AFTER_CHECKPOINT = "after_checkpoint",
    /// After a snapshot is received, before it is installed.
    BEFORE_INSTALL = "before_install",
    /// After the source of a split has released users, before they are exported.
    AFTER_RELEASE = "after_release",
    /// After the target of a split has ingested a part, before the source's leader goes on.
    AFTER_INGEST = "after_ingest",
    /// After a node has written the first entry of a split's target, before it starts the group.
    BEFORE_TARGET_START = "before_target_start",
    /// After all users of a split have moved, before the membership records that.
    BEFORE_SPLIT_FINISH = "before_split_finish",
}

impl Point {
    pub const fn name(self) -> &'static str {
        self.0
    }

    /// Does nothing in this build.
    #[cfg(not(feature = "failpoints"))]
    #[inline(always)]
    pub const fn reach(self) {}

    /// Kills the process if this failpoint is armed and its count is reached.
    #[cfg(feature = "failpoints")]
    pub fn reach(self) {
        if fail::eval(self.0, |_| ()).is_some() {
            // A signal that a process sends to itself is delivered before the call returns.
            let _ = rustix::process::kill_process(
                rustix::process::getpid(),
                rustix::process::Signal::KILL,
            );
        }
    }

    /// Kills the process when it reaches the failpoint for the `count`-th time from now.
    ///
    /// # Errors
    ///
    /// When `count` is 0.
    #[cfg(feature = "failpoints")]
    pub fn arm(self, count: u32) -> Result<(), String> {
        match count {
            0 => Err("the count must be at least 1".to_owned()),
            1 => fail::cfg(self.0, "1*return"),
            _ => fail::cfg(self.0, &format!("{}*off->1*return", count - 1)),
        }
    }

    #[cfg(feature = "failpoints")]
    pub fn disarm(self) {
        fail::remove(self.0);
    }
}
