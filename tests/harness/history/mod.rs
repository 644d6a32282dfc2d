//! What clients saw of a run, and what was done to the cluster meanwhile.
//!
//! [`Recorder`] writes a history to a file as it happens, [`History`] reads it back, and
//! [`check`](crate::check) checks it. A call without an answer is undecided, never failed.

mod arrivals;
pub mod record;
mod recorder;
mod summary;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    fs::File,
    io::{BufRead, BufReader, Read as _},
    path::Path,
};

use anyhow::{Context as _, Result, bail, ensure};
use oncekey_types::{DeviceId, ShardId, UserId};

pub(crate) use arrivals::Arrivals;
use record::{
    At, Begin, Call, CallNumber, Event, FORMAT, Invoke, Outcome, Record, Replica, Return, VERSION,
};
pub use recorder::Recorder;
pub use summary::Summary;

/// Longest line of a history; the greatest upload is well below it.
const LINE_MAX_BYTES: u64 = 1024 * 1024;

#[derive(Clone, Debug)]
pub struct History {
    pub begin: Begin,
    /// In the order in which they were first invoked.
    pub operations: Vec<Operation>,
    pub events: Vec<Event>,
    pub replicas: Vec<Replica>,
    /// Bytes of an incomplete last line, which is ignored.
    pub torn_bytes: Option<usize>,
}

/// All calls that the servers take for one request: those of a client with the same content.
#[derive(Clone, Debug)]
pub struct Operation {
    pub client: String,
    pub call: Call,
    pub tries: Vec<Try>,
}

/// One call of an [`Operation`].
#[derive(Clone, Debug)]
pub struct Try {
    pub number: CallNumber,
    pub invoked: At,
    pub returned: At,
    /// How often it was sent.
    pub attempts: u32,
    pub outcome: Outcome,
}

impl History {
    /// The devices of `user` that somebody has tried to remove.
    pub(crate) fn removals(&self, user: &UserId) -> BTreeSet<DeviceId> {
        let removed = self.operations.iter().filter_map(|operation| match &operation.call {
            Call::Remove { user: owner, device, .. } if owner == user => Some(*device),
            _ => None,
        });
        removed.collect()
    }

    pub fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::read(BufReader::new(file))
    }

    pub fn read(mut lines: impl BufRead) -> Result<Self> {
        let mut reader = Reader::default();
        let mut torn_bytes = None;
        let mut line = Vec::new();
        for number in 1.. {
            line.clear();
            let mut limited = lines.by_ref().take(LINE_MAX_BYTES + 1);
            if limited.read_until(b'\n', &mut line)? == 0 {
                break;
            }
            let is_short = line.len() as u64 <= LINE_MAX_BYTES;
            ensure!(is_short, "line {number} is over the limit of {LINE_MAX_BYTES} bytes");
            match serde_json::from_slice(&line) {
                Ok(record) => reader.add(record).with_context(|| format!("line {number}"))?,
                Err(_) if !line.ends_with(b"\n") => torn_bytes = Some(line.len()),
                Err(error) => bail!("line {number}: {error}"),
            }
        }
        let history = reader.history.context("the history is empty")?;
        Ok(Self { torn_bytes, ..history })
    }

    /// Puts records together that were not read from a file.
    pub fn from_records(records: impl IntoIterator<Item = Record>) -> Result<Self> {
        let mut reader = Reader::default();
        records.into_iter().try_for_each(|record| reader.add(record))?;
        reader.history.context("the history is empty")
    }

    pub fn fetches(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter().filter(|operation| operation.is_fetch())
    }
}

/// Puts records together.
#[derive(Default)]
struct Reader {
    history: Option<History>,
    /// Calls without an outcome: the place of their operation, and of their try in it.
    open: BTreeMap<CallNumber, (usize, usize)>,
    last: Option<CallNumber>,
    known: BTreeMap<(String, Call, Option<CallNumber>), usize>,
}

impl Reader {
    fn add(&mut self, record: Record) -> Result<()> {
        let Some(history) = &mut self.history else {
            let Record::Begin(begin) = record else { bail!("the first record must be `begin`") };
            let Begin { format, version, .. } = &begin;
            let is_known = format == FORMAT && *version == VERSION;
            ensure!(is_known, "{format} version {version} is not {FORMAT} version {VERSION}");
            self.history = Some(History {
                begin,
                operations: Vec::new(),
                events: Vec::new(),
                replicas: Vec::new(),
                torn_bytes: None,
            });
            return Ok(());
        };
        match record {
            Record::Begin(_) => bail!("a history has one `begin`"),
            Record::Event(event) => history.events.push(event),
            Record::Replica(replica) => history.replicas.push(replica),
            Record::Invoke(invoke) => self.invoke(invoke)?,
            Record::Return(ended) => self.complete(ended)?,
        }
        Ok(())
    }

    fn invoke(&mut self, invoke: Invoke) -> Result<()> {
        let Invoke { op: number, at_ns: invoked, client, call } = invoke;
        ensure!(self.last < Some(number), "call {number} follows a later one; numbers must grow");
        self.last = Some(number);
        let key = (client.clone(), call.clone(), call.is_read().then_some(number));
        let Some(History { operations, .. }) = &mut self.history else { return Ok(()) };
        let place = *self.known.entry(key).or_insert_with(|| {
            operations.push(Operation { client, call, tries: Vec::new() });
            operations.len() - 1
        });
        let tries = &mut operations[place].tries;
        self.open.insert(number, (place, tries.len()));
        let outcome = Outcome::Unknown { why: String::new() };
        tries.push(Try { number, invoked, returned: At::NEVER, attempts: 0, outcome });
        Ok(())
    }

    fn complete(&mut self, ended: Return) -> Result<()> {
        let Return { op: number, at_ns: returned, attempts, outcome, node: _ } = ended;
        let open = self.open.remove(&number);
        let (Some((place, nth)), Some(history)) = (open, &mut self.history) else {
            bail!("call {number} ends and has not begun");
        };
        let Operation { call, tries, .. } = &mut history.operations[place];
        ensure!(outcome.answers(call), "the outcome of call {number} answers another kind of call");
        if let Outcome::Counted { ids, .. } = &outcome {
            let is_range = ids.values().flatten().all(|(first, last)| first <= last);
            ensure!(
                is_range,
                "the outcome of call {number} has a range that ends before it begins"
            );
        }
        let call = &mut tries[nth];
        let is_possible = call.invoked <= returned && returned != At::NEVER;
        ensure!(is_possible, "call {number} ends before it begins");
        *call = Try { returned, attempts, outcome, ..*call };
        Ok(())
    }
}

impl Operation {
    pub fn is_fetch(&self) -> bool {
        matches!(self.call, Call::Fetch { .. })
    }

    pub fn is_read(&self) -> bool {
        self.call.is_read()
    }

    /// The tries that were committed.
    pub fn answers(&self) -> impl Iterator<Item = &Try> {
        self.tries.iter().filter(|call| call.outcome.place().is_some())
    }

    pub fn answer(&self) -> Option<&Try> {
        self.answers().min_by_key(|call| call.returned)
    }

    pub fn invoked(&self) -> At {
        self.tries.iter().map(|call| call.invoked).min().unwrap_or(At::NEVER)
    }

    /// When the first answer arrived.
    pub fn returned(&self) -> At {
        self.answer().map_or(At::NEVER, |call| call.returned)
    }

    /// The answers in the order of their shards, in one group for each time that the operation was
    /// carried out. Only a fetch that was [forgotten](Self::is_forgotten) is carried out again.
    pub(crate) fn executions(&self) -> Vec<Vec<&Try>> {
        let mut answers: Vec<_> = self.answers().collect();
        answers.sort_by_key(|answer| answer.shard());
        let mut executions: Vec<Vec<&Try>> = Vec::new();
        for answer in answers {
            let is_moved =
                |last: &[&Try]| last.iter().all(|earlier| earlier.shard() < answer.shard());
            match executions.last_mut() {
                Some(last) if !(is_moved(last) && self.is_forgotten(last)) => last.push(answer),
                _ => executions.push(vec![answer]),
            }
        }
        executions
    }

    /// Whether a split leaves the operation with these `answers` behind, because it is a fetch that
    /// got no key.
    fn is_forgotten(&self, answers: &[&Try]) -> bool {
        self.is_fetch() && answers.iter().all(|answer| answer.outcome.issued().next().is_none())
    }
}

impl Try {
    /// The shard that answered, if that is known.
    pub(crate) fn shard(&self) -> Option<ShardId> {
        self.outcome.place()?.shard
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.call {
            Call::Fetch { request, .. } => write!(f, "fetch {request}")?,
            Call::Publish(publish) => write!(f, "publish of device {}", publish.device)?,
            Call::Remove { device, .. } => write!(f, "removal of device {device}")?,
            Call::Count { device, .. } => write!(f, "read of device {device}")?,
            Call::Lookup { user } => write!(f, "lookup of {user}")?,
        }
        let numbers: Vec<_> = self.tries.iter().map(|call| call.number.to_string()).collect();
        write!(f, " by {} (call {})", self.client, numbers.join(", "))
    }
}
