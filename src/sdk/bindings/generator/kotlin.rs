//! Edits for Kotlin.

use anyhow::Result;

use crate::code::Code;

/// Wraps the application's token function. It catches every `Throwable`, because UniFFI catches
/// only an `Exception`, and after anything else the call would wait forever.
const TOKENS: &str = "
private class FunctionTokens(val function: Tokens) : TokenSource {
    override suspend fun token() =
        runCatching { function() }.getOrElse { error -> throw OncekeyException.Token(error.toString()) }
}
";

const CLOSE: &str =
    "/** Like [closeAndJoin], but blocks its thread until a running transaction has ended. */
    override fun close() {
        kotlinx.coroutines.runBlocking { closeAndJoin() }";

/// Resumes a coroutine on the I/O dispatcher if it has no dispatcher of its own, as in
/// `suspend fun main`. It would otherwise resume on the messenger's thread, and block that thread.
const RESUME: &str = "uniffiContinuationHandleMap.remove(data).run {
            val dispatcher = context[kotlin.coroutines.ContinuationInterceptor] as? kotlinx.coroutines.CoroutineDispatcher
            if (dispatcher?.isDispatchNeeded(context) == true) resume(pollResult)
            else kotlinx.coroutines.Dispatchers.IO.dispatch(context) { resume(pollResult) }
        }";

pub(crate) fn adapt(code: &mut Code) -> Result<()> {
    code.append(TOKENS);
    code.replace("uniffiContinuationHandleMap.remove(data).resume(pollResult)", RESUME)?;

    // Make UniFFI's `use` private. It would hide Kotlin's own `use`, and does not call `close`.
    code.replace(
        "inline fun <T : Disposable?, R> T.use(",
        "private inline fun <T : Disposable?, R> T.use(",
    )?;

    // Make `close` wait until the folder is free, so that it can be opened again after `use`. The
    // garbage collector frees the few bytes that are left of the object.
    code.replace_after(
        "open class Messenger:",
        "@Synchronized\n    override fun close() {\n        this.destroy()",
        CLOSE,
    )?;

    // UniFFI ignores the default of an argument if it is declared in a `cfg_attr`.
    let lifetime = "`lifetime`: java.time.Duration?";
    code.replace_after("interface MessengerInterface", lifetime, &format!("{lifetime} = null"))?;

    // The message of an error is its detail, not a list of its fields.
    code.map_lines("messages of errors", |line| {
        let (start, _) = line.split_once("get() = \"detail=")?;
        Some(format!("{start}get() = detail"))
    })?;

    code.camel_case_comments()
}
