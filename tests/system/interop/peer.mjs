// A js-libp2p peer on loopback, told what to do by JSON lines on stdin, answering by JSON lines on stdout:
//
//     {"do": "ping", "address": "/ip4/..."}   ->   {"done": "ping", "ms": 3}   or   {"failed": "ping", "error": "..."}
//
// Its first line is {"ready": <peer id>, "addresses": [...]}. It ends when stdin does. The only argument is JSON:
// {"kad": <protocol>, "serves": <bool>, "relays": <bool>, "listen": [<address>, ...], "pem": <key and certificate>}.
import './node20.mjs'
import { createInterface } from 'node:readline'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import { circuitRelayServer, circuitRelayTransport } from '@libp2p/circuit-relay-v2'
import { identify } from '@libp2p/identify'
import { kadDHT, passthroughMapper } from '@libp2p/kad-dht'
import { ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { webSockets } from '@libp2p/websockets'
import { multiaddr } from '@multiformats/multiaddr'
import { peerIdFromString } from '@libp2p/peer-id'
import { createLibp2p } from 'libp2p'
import { CID } from 'multiformats/cid'
import * as digests from 'multiformats/hashes/digest'
import * as raw from 'multiformats/codecs/raw'

const ECHO = '/test/echo/1'
const SHA_256 = 0x12
// By default, js-libp2p waits 5 s for identify and ping, and a peer that misses either stays out of its routing table.
// A test's process may stall for longer on a busy machine.
const GUARD_MS = 60_000

const config = JSON.parse(process.argv[2])
process.env.NODE_TLS_REJECT_UNAUTHORIZED = '0' // our listeners make their own certificates
const services = { identify: identify({ timeout: GUARD_MS }), ping: ping() }
if (config.kad) {
  services.dht = kadDHT({
    protocol: config.kad,
    clientMode: !config.serves,
    onPeerConnectTimeout: GUARD_MS,
    pingNewContactTimeout: { minTimeout: GUARD_MS },
    peerInfoMapper: passthroughMapper, // loopback is where the test lives
    validators: { murmuration: async () => {}, ipns: async () => {} }, // kubo checks our IPNS records
    selectors: { murmuration: () => 0, ipns: () => 0 }
  })
}
if (config.relays) {
  services.relay = circuitRelayServer()
}

const node = await createLibp2p({
  addresses: { listen: config.listen ?? ['/ip4/127.0.0.1/tcp/0'] },
  transports: [tcp(), webSockets({ https: config.pem && { key: config.pem, cert: config.pem } }), circuitRelayTransport()],
  connectionEncrypters: [noise()],
  streamMuxers: [yamux()],
  connectionMonitor: { enabled: false }, // only one ping may be open, so its pings can make those of the DHT fail
  services
})

await node.handle(ECHO, async (stream) => {
  for await (const chunk of stream) {
    stream.send(chunk.subarray())
  }
  await stream.close()
}, { runOnLimitedConnection: true })

const identified = new Map()
node.addEventListener('peer:identify', ({ detail }) => {
  identified.set(detail.peerId.toString(), {
    agent: detail.agentVersion,
    protocols: detail.protocols,
    observed: detail.observedAddr?.toString(),
    addresses: detail.listenAddrs.map(String)
  })
})

const hex = (bytes) => Buffer.from(bytes).toString('hex')
const bytes = (text) => Uint8Array.from(Buffer.from(text, 'hex'))
const cid = (digest) => CID.createV1(raw.code, digests.create(SHA_256, bytes(digest)))
const infos = (found) => found.map(({ id, multiaddrs }) => ({ peer: id.toString(), addresses: multiaddrs.map(String) }))
const own = () => node.getMultiaddrs().map(String)

async function until (condition) {
  while (!condition()) {
    await new Promise((resolve) => { setTimeout(resolve, 10) })
  }
}

const verbs = {
  async dial ({ address }) {
    const connection = await node.dial(multiaddr(address))
    return { peer: connection.remotePeer.toString(), limited: connection.limits != null }
  },
  async ping ({ address }) {
    return { ms: await node.services.ping.ping(multiaddr(address)) }
  },
  async identified ({ peer }) {
    await until(() => identified.has(peer))
    return identified.get(peer)
  },
  async addresses () {
    return { addresses: own() }
  },
  async circuits () {
    await until(() => own().some((address) => address.includes('/p2p-circuit')))
    return { addresses: own() }
  },
  async table ({ size }) {
    await until(() => node.services.dht.routingTable.size >= size)
    return { size: node.services.dht.routingTable.size }
  },
  async provide ({ digest }) {
    await node.contentRouting.provide(cid(digest))
  },
  async providers ({ digest }) {
    const found = []
    for await (const provider of node.contentRouting.findProviders(cid(digest))) {
      found.push(provider)
      break
    }
    return { found: infos(found) }
  },
  async peer ({ peer }) {
    return { found: infos([await node.peerRouting.findPeer(peerIdFromString(peer))]) }
  },
  async put ({ key, value }) {
    const names = []
    for await (const event of node.services.dht.put(bytes(key), bytes(value))) {
      names.push(event.name)
    }
    return { stored: names.filter((name) => name === 'PEER_RESPONSE').length }
  },
  async get ({ key }) {
    for await (const event of node.services.dht.get(bytes(key))) {
      if (event.name === 'VALUE') {
        return { value: hex(event.value) }
      }
    }
    return { value: null }
  },
  async echo ({ address, text }) {
    const stream = await node.dialProtocol(multiaddr(address), ECHO, { runOnLimitedConnection: true })
    stream.send(Buffer.from(text))
    stream.close().catch(() => {})
    let heard = ''
    for await (const chunk of stream) {
      heard += Buffer.from(chunk.subarray()).toString()
    }
    return { text: heard }
  }
}

const say = (line) => { process.stdout.write(JSON.stringify(line) + '\n') }
say({ ready: node.peerId.toString(), addresses: own() })
for await (const line of createInterface({ input: process.stdin })) {
  const order = JSON.parse(line)
  verbs[order.do](order).then(
    (result) => say({ done: order.do, ...result }),
    (error) => say({ failed: order.do, error: String(error) })
  )
}
await node.stop()
process.exit(0)
