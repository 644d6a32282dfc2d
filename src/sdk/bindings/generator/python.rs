//! Edits for Python.

use anyhow::Result;
use uniffi_meta::{EnumShape, Metadata};

use crate::code::Code;

/// Wraps the application's token function. The wrapper catches exceptions itself, because UniFFI
/// would print a traceback for every attempt.
const TOKENS: &str = r#"

class _FunctionTokens(TokenSource):
    def __init__(self, function):
        if not callable(function):
            raise TypeError("tokens must be an async function")
        self._function = function

    async def token(self) -> str:
        try:
            token = await self._function()
            _UniffiFfiConverterString.check_lower(token)
            token.encode()
            return token
        except (Exception, asyncio.CancelledError) as error:
            raise OncekeyError.Token(f"{type(error).__name__}: {error}") from None
"#;

const CONTEXT_MANAGER: &str = "    async def __aenter__(self) -> Messenger:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(";

const NO_STRING: &str = r#"        if isinstance(value, str):
            raise TypeError("expected a list of strings, not one string")
        for item in value:"#;

/// Gives the child of a `fork` a new lock for UniFFI's handle map. A messenger's thread may hold
/// the lock at the time of the fork, and a call in the child would then hang instead of failing
/// with `Forked`.
const FORK_SAFE_LOCK: &str = r#"threading.Lock()
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(after_in_child=lambda: setattr(self, "_lock", threading.Lock()))"#;

pub(crate) fn adapt(code: &mut Code, items: &[Metadata]) -> Result<()> {
    code.append(TOKENS);

    // Close all messengers at exit, and hide that function from applications.
    code.append("\n\nimport atexit\natexit.register(close_all)\ndel close_all\n");
    code.replace("    \"close_all\",\n", "")?;

    code.replace_after("\nclass Messenger(", "    async def close(", CONTEXT_MANAGER)?;

    // Refuse a string where a list of strings is expected. Otherwise a message for "ben" would go
    // to the users "b", "e" and "n".
    code.replace_after(
        "class _UniffiFfiConverterSequenceString(",
        "        for item in value:",
        NO_STRING,
    )?;

    code.replace("folder: str", "folder: str | os.PathLike[str]")?;
    code.replace("lower(folder)", "lower(os.fspath(folder))")?;
    code.replace_after("class _UniffiHandleMap:", "threading.Lock()", FORK_SAFE_LOCK)?;

    // UniFFI ignores the default of an argument if it is declared in a `cfg_attr`.
    let lifetime = "lifetime: typing.Optional[Duration]";
    code.replace(lifetime, &format!("{lifetime} = None"))?;

    errors(code)?;
    items.iter().try_for_each(|item| describe(code, item))
}

fn errors(code: &mut Code) -> Result<()> {
    // The message of an error is its detail, not a list of its fields.
    code.replace(r#""detail={!r}".format(detail),"#, "detail,")?;
    code.replace(r#""reason={!r}".format(reason),"#, "")?;
    code.replace(r#""network_error={!r}".format(network_error),"#, "")?;

    // UniFFI declares `OncekeyError` twice, as an exception and as the namespace of its variants,
    // and type checkers see only one of the two. Make the first the base class of the second.
    code.replace_after(
        "class OncekeyError(Exception):",
        "    pass",
        "    def is_retryable(self) -> bool:\n        raise NotImplementedError",
    )?;
    code.replace("class OncekeyError(Exception):", "class _OncekeyError(Exception):")?;
    code.replace(
        "_UniffiTempOncekeyError = OncekeyError",
        "_UniffiTempOncekeyError = _OncekeyError",
    )?;
    code.replace("class OncekeyError:  # type: ignore", "class OncekeyError(_OncekeyError):")
}

/// Adds the comments of a record's fields and the types of an enum's variants, which UniFFI leaves
/// out.
fn describe(code: &mut Code, item: &Metadata) -> Result<()> {
    match item {
        Metadata::Record(record) => record.fields.iter().try_for_each(|field| {
            let line = format!("self.{0} = {0}\n", field.name);
            let comment = field.docstring.as_deref().unwrap_or_default().replace('\n', " ");
            let commented = format!("{line}        \"\"\"{}\"\"\"\n", comment.trim());
            code.replace_after(&format!("\nclass {}:", record.name), &line, &commented)
        }),
        Metadata::Enum(enumeration)
            if enumeration.shape == EnumShape::Enum
                && enumeration.variants.iter().any(|variant| !variant.fields.is_empty()) =>
        {
            enumeration.variants.iter().try_for_each(|variant| {
                let typed =
                    format!(": type[UniffiEnumVariant{}{}]", enumeration.name, variant.name);
                code.replace_after(
                    &format!("\nclass {}:", enumeration.name),
                    ": type = None # type: ignore",
                    &typed,
                )
            })
        }
        _ => Ok(()),
    }
}
