const Redis = require("ioredis");
const { default: Redlock } = require("redlock");
const { run, same, together, urls } = require("./steps");

// One client for each Redlock: the nodes are one cluster, not independent servers.
const clients = urls.map((url) => new Redis(url));
const redlocks = clients.map((client) => new Redlock([client], { retryCount: 0 }));
const patient = { retryCount: 500, retryDelay: 20, retryJitter: 10 };

async function excludes(resources) {
  let lock = await redlocks[0].acquire(resources, 30_000);
  same(await redlocks[1].acquire(resources.slice(-1), 30_000).catch(() => "held"), "held");
  lock = await lock.extend(60_000);
  same((await clients[1].pttl(resources[0])) > 30_000, true);
  await lock.release();
  await redlocks[1].acquire(resources, 30_000);
}

run({
  "one resource": () => excludes(["a"]),
  async using() {
    const count = async (client) => client.set("guarded", Number(await client.get("guarded")) + 1);
    await together(10, (n) => redlocks[n].using(["job"], 30_000, patient, () => count(clients[n])));
    same(await clients[0].get("guarded"), "30");
  },
  "several resources with one hash tag": () => excludes(["{bank}sender", "{bank}recipient"]),
  "several resources without a hash tag": () => excludes(["sender", "recipient"]),
});
