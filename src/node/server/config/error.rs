//! Collects the errors of a configuration. Validation continues after an error, so that an operator
//! sees all of them at once.
//!
//! A rule that involves several settings is checked only when each of them is valid by itself, so
//! that one mistake does not cause several errors.

/// A file that is no configuration at all may have a fault in each of its lines.
pub(super) const FAULTS_MAX: usize = 100;

/// What is wrong with a configuration, one fault on each line. Each names its key, and where the
/// value came from.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", .faults.join("\n"))]
pub struct Error {
    pub(crate) faults: Vec<String>,
    /// Whether the settings are right, and only files that they name are unusable. An agent may
    /// still be writing those, so a restart can help.
    pub is_transient: bool,
}

impl Error {
    pub(super) fn new(fault: String) -> Self {
        Self { faults: vec![fault], is_transient: false }
    }

    /// Joins `errors` and removes duplicates, which arise when a setting is read in several places.
    pub(super) fn merge(errors: impl IntoIterator<Item = Self>) -> Self {
        let mut faults = Vec::new();
        let mut is_transient = true;
        for error in errors {
            is_transient &= error.is_transient;
            for fault in error.faults {
                if faults.len() < FAULTS_MAX && !faults.contains(&fault) {
                    faults.push(fault);
                }
            }
        }
        Self { faults, is_transient }
    }
}

/// Collects the values of `results`, or else all their faults.
pub(super) fn all<T>(results: impl IntoIterator<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    let mut values = Vec::new();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() { Ok(values) } else { Err(Error::merge(errors)) }
}

/// Returns both values, or else the faults of both.
pub(super) fn both<A, B>(
    first: Result<A, Error>,
    second: Result<B, Error>,
) -> Result<(A, B), Error> {
    match (first, second) {
        (Ok(first), Ok(second)) => Ok((first, second)),
        (first, second) => Err(Error::merge(first.err().into_iter().chain(second.err()))),
    }
}

/// Calls `read`. [`gather`] wraps each field in a closure, and this signature tells the compiler
/// the error type of the `?` operators inside.
pub(super) fn attempt<T>(read: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    read()
}

/// Builds a struct from a struct literal in which `?` aborts only the field that contains it.
/// Returns the struct, or the faults of all its fields.
macro_rules! gather {
    ($Struct:ident { $($field:ident: $value:expr),+ $(,)? }) => {
        match ($($crate::config::error::attempt(|| Ok($value)),)+) {
            ($(Ok($field),)+) => Ok($Struct { $($field),+ }),
            ($($field,)+) => {
                Err($crate::config::error::Error::merge([$($field.err()),+].into_iter().flatten()))
            }
        }
    };
}
pub(super) use gather;
