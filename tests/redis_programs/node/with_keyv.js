const { setTimeout: sleep } = require("node:timers/promises");
const { createKeyv } = require("@keyv/redis");
const { run, same, urls } = require("./steps");

const users = createKeyv(urls[0], { namespace: "users" });
const pages = createKeyv(urls[1], { namespace: "pages" });

run({
  async "get and set"() {
    await users.set("ada", { born: 1815 });
    same([await users.get("ada"), await pages.has("ada")], [{ born: 1815 }, false]);
    same([await users.delete("ada"), await users.get("ada")], [true, undefined]);
  },
  async expiry() {
    await users.set("brief", 1, 100);
    await sleep(300);
    same(await users.has("brief"), false);
  },
  async "many keys"() {
    const keys = Array.from({ length: 300 }, (_, n) => `user${n}`);
    await users.setMany(keys.map((key) => ({ key, value: key, ttl: 60_000 })));
    same(await users.getMany(keys), keys);
    await users.deleteMany(keys.slice(200));
  },
  async iterator() {
    const seen = new Set();
    for await (const [key] of users.iterator()) seen.add(key);
    same(seen.size, 200);
  },
  async clear() {
    await pages.set("home", "text");
    await users.clear();
    same([await users.get("user1"), await pages.get("home")], [undefined, "text"]);
  },
});
