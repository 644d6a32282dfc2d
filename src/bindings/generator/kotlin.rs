//! Edits for Kotlin.

use anyhow::Result;

use crate::code::Code;

/// UniFFI catches only an `Exception`. After another `Throwable`, the call would wait for ever.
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

/// A coroutine without a dispatcher, as in `suspend fun main`, would resume on the messenger's thread and block it.
const RESUME: &str = "uniffiContinuationHandleMap.remove(data).run {
            val dispatcher = context[kotlin.coroutines.ContinuationInterceptor] as? kotlinx.coroutines.CoroutineDispatcher
            if (dispatcher?.isDispatchNeeded(context) == true) resume(pollResult)
            else kotlinx.coroutines.Dispatchers.IO.dispatch(context) { resume(pollResult) }
        }";

pub(crate) fn adapt(code: &mut Code) -> Result<()> {
    code.append(TOKENS);
    code.replace("uniffiContinuationHandleMap.remove(data).resume(pollResult)", RESUME)?;
    // This `use` would hide Kotlin's, and does not call `close`.
    code.replace(
        "inline fun <T : Disposable?, R> T.use(",
        "private inline fun <T : Disposable?, R> T.use(",
    )?;
    // After `use`, the folder must be free. The garbage collector frees the few bytes that are left.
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
