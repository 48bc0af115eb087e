// js-libp2p 3 uses what Node has had since 22; this is all that Node 20 lacks of it.
Promise.withResolvers ??= function () {
  let resolve, reject
  const promise = new Promise((onValue, onError) => { resolve = onValue; reject = onError })
  return { promise, resolve, reject }
}
