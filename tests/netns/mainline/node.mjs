// A node of bittorrent-dht on port 6881: node.mjs [ENTRY]. It takes the commands of kad-core/examples/mainline.rs on
// standard input, and answers each with one line.
import crypto from 'node:crypto'
import readline from 'node:readline'
import { promisify } from 'node:util'
import DHT from 'bittorrent-dht'

const sha1 = (...parts) => crypto.createHash('sha1').update(Buffer.concat(parts.map(part => Buffer.from(part)))).digest()
const keyOf = bytes =>
  crypto.createPublicKey({ format: 'jwk', key: { kty: 'OKP', crv: 'Ed25519', x: Buffer.from(bytes).toString('base64url') } })
const verify = (signature, message, key) => crypto.verify(null, message, keyOf(key), signature)

const dht = new DHT({ bootstrap: process.argv.length > 2 && process.argv.slice(2), verify })
const call = (method, ...parameters) => promisify(dht[method]).call(dht, ...parameters)

const commands = {
  announce: (topic, port) => call('announce', sha1(topic), Number(port)),
  async peers (topic) {
    const peers = []
    dht.on('peer', peer => peers.push(`${peer.host}:${peer.port}`))
    await call('lookup', sha1(topic))
    return peers
  },
  async put (salt, value) {
    const { publicKey, privateKey } = crypto.generateKeyPairSync('ed25519')
    const k = Buffer.from(publicKey.export({ format: 'jwk' }).x, 'base64url')
    const sign = message => crypto.sign(null, message, privateKey)
    await call('put', { k, salt: Buffer.from(salt), seq: 1, v: Buffer.from(value), sign })
    return k.toString('hex')
  },
  async get (key, salt) {
    const item = await call('get', sha1(Buffer.from(key, 'hex'), salt), { salt: Buffer.from(salt) })
    return item && Buffer.from(item.v).toString()
  }
}

dht.listen(6881)
await new Promise(resolve => dht.once('ready', resolve))
console.log('ready')
for await (const line of readline.createInterface({ input: process.stdin })) {
  const [command, ...words] = line.split(' ')
  console.log(`done: ${await commands[command](...words)}`)
}
dht.destroy()
