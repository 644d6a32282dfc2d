// What is particular to Kotlin.
@file:JvmName("checks")

import java.time.Duration
import java.time.Instant
import kotlinx.coroutines.*
import oncekey.*

private suspend fun device(user: String, tokens: Tokens = { System.getenv("TOKEN_$user") }): Messenger {
    val pool = PoolPlan.Fixed(watermark = 1u, target = 2u)
    val options = Options(listOf(System.getenv("NODE")), tokens, caCertificate = System.getenv("CA"), pool = pool)
    return Messenger.open(user, "$user/1", StoreSecret.Key(ByteArray(32)), options)
}

private inline fun <reified E> fails(call: () -> Unit) = runCatching(call).exceptionOrNull() as E

fun main() = runBlocking {
    val closed = device("ann") { TODO("logged out") }.use { ann ->
        check("logged out" in fails<OncekeyException.Unavailable> { ann.sync() }.message)
        fails<OncekeyException.InUse> { device("ann") }
        ann
    }
    check(fails<OncekeyException.Closed> { closed.inbox() }.message == "the messenger is closed; open it again")

    // Cancelling a call cancels the function that it waits for.
    val callback = CompletableDeferred<Job>()
    val waiting = device("ann") {
        callback.complete(currentCoroutineContext().job)
        awaitCancellation()
    }
    val call = launch { waiting.sync() }
    callback.await()
    call.cancelAndJoin()
    callback.await().join()
    waiting.closeAndJoin()

    val (ann, ben) = listOf(device("ann"), device("ben"))
    check(ben.sync() <= Duration.ofHours(1))
    // One first message takes Ben's pool down to its watermark.
    val woken = launch { ben.waitForSync(Duration.ofHours(1)) }
    ann.send("private", listOf("ben"), "private".toByteArray(), lifetime = Duration.ofHours(1))
    woken.join()
    ann.outbox().forEach { check(ben.receive(it.bytes) == Received.Decrypted) }
    val item = ben.inbox().single()
    val message = (item.content as Content.Message).message
    check(message.body.decodeToString() == "private")
    check(Duration.between(message.sentAt, Instant.now()).abs() < Duration.ofMinutes(5))
    check("private" !in "$item ${item.content} $message ${StoreSecret.Passphrase("private")}")
    check(message.verification == Verification.TRUSTED_ON_FIRST_USE)
    ben.outbox().forEach { ann.receive(it.bytes) }
    check(ann.inbox().single().content == Content.Delivered("private", "ben"))
    ben.markVerified("ann", ann.safetyNumber("ben").current.digits)
    ben.block("ann")
    val blocked = ContactInfo("ann", Verification.VERIFIED, isUnconfirmed = false, isBlocked = true, isRejected = false, lookups = Lookups.ANONYMOUS)
    check(ben.contacts().single() == blocked)
    ben.logOut()
    fails<OncekeyException.LoggedOut> { ben.sync() }

    val withoutAuthority = Options(listOf(System.getenv("NODE")), deadline = Duration.ofSeconds(3))
    Messenger.open("cat", "cat/1", StoreSecret.Key(ByteArray(32)), withoutAuthority).use { cat ->
        check(fails<OncekeyException.Unavailable> { cat.sync() }.networkError == NetworkError.UNKNOWN_AUTHORITY)
    }
    println("checked")
}
