// A device that obeys the commands in ../participant.rs.
@file:JvmName("participant")

import oncekey.*

suspend fun main(args: Array<String>) {
    val (folder, address, token) = args
    val options = Options(args.drop(3), tokens = { token })
    lateinit var chat: Messenger

    suspend fun run(words: List<String>): List<String> {
        when (words[0]) {
            "open" -> chat = Messenger.open(folder, address, StoreSecret.Passphrase(words[1]), options)
            "sync" -> chat.sync()
            "receive" -> chat.receive(words[1].hexToByteArray())
            "add_device" -> chat.addDevice(words[1])
            "send" -> return chat.send(words[1], words.drop(3), words[2].toByteArray()).map { it.user }
            "outbox" -> return chat.outbox().onEach { chat.markSent(it) }.flatMap { listOf(it.to, it.bytes.toHexString()) }
            "inbox" -> return chat.inbox().onEach { chat.acknowledge(it) }.map { it.line }
            "pairing_code" -> return listOf(chat.pairingCode())
            "safety_number" -> return listOf(chat.safetyNumber(words[1]).current.digits)
            else -> error(words)
        }
        return emptyList()
    }

    for (line in generateSequence(::readlnOrNull)) {
        val answer = try {
            listOf("ok") + run(line.split('\t'))
        } catch (error: OncekeyException) {
            listOf("error", error.javaClass.simpleName, error.isRetryable())
        }
        println(answer.joinToString("\t"))
    }
}
