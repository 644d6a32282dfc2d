//! Edits for Swift.

use anyhow::Result;

use crate::code::Code;

const TOKENS: &str = "
private final class FunctionTokens: TokenSource {
    let function: Tokens
    init(function: @escaping Tokens) { self.function = function }
    func token() async throws -> String { try await function() }
}
";

/// Cancels the Rust future when the Swift task is cancelled, but only if the call can throw.
/// `close` cannot throw, so it runs to its end even in a cancelled task.
const ON_CANCEL: &str = "} onCancel: { [canThrow = errorHandler != nil] in
            if canThrow { cancelFunc(rustFuture) }
        }
    } while pollResult";

pub(crate) fn adapt(code: &mut Code) -> Result<()> {
    code.append(TOKENS);
    code.replace("_ value: Tokens", "_ value: @escaping Tokens")?;

    // The localized description of an error is its detail, not a list of its fields.
    code.replace("String(reflecting: self)", "description")?;

    // UniFFI ignores the default of an argument if it is declared in a `cfg_attr`.
    let lifetime = "lifetime: TimeInterval?";
    code.replace_after("open func send(", lifetime, &format!("{lifetime} = nil"))?;

    cancellation(code)?;
    code.camel_case_comments()
}

/// Makes async calls cancellable. UniFFI's Rust side can cancel a call, but the Swift code that it
/// generates never uses that.
fn cancellation(code: &mut Code) -> Result<()> {
    code.map_lines("async calls", |line| {
        if !line.contains("freeFunc: ffi_") {
            return None;
        }
        let cancel = line.replace("freeFunc: ", "cancelFunc: { ").replace("_free_", "_cancel_");
        Some(format!("{line}\n{}", cancel.replace(',', "($0) },")))
    })?;
    code.replace(
        "freeFunc: (UInt64) -> (),",
        "freeFunc: (UInt64) -> (),\n    cancelFunc: @Sendable (UInt64) -> (),",
    )?;

    code.replace(
        "pollResult = await with",
        "pollResult = await withTaskCancellationHandler { await with",
    )?;
    code.replace("} while pollResult", ON_CANCEL)?;
    code.replace(r#"fatalError("Cancellation not supported yet")"#, "throw CancellationError()")
}
