const { createKeyv } = require("@keyv/redis");
const { createCache } = require("cache-manager");
const { run, same, urls } = require("./steps");

const [cache, other] = urls.map((url) => createCache({ stores: [createKeyv(url)], ttl: 60_000 }));

run({
  async "get and set"() {
    await cache.set("foo", "bar");
    same(await other.get("foo"), "bar");
    await cache.del("foo");
    same(await other.get("foo"), undefined);
  },
  async wrap() {
    same([await cache.wrap("key", () => 1), await other.wrap("key", () => 2)], [1, 1]);
  },
  async "many keys"() {
    await cache.mset(["a", "b"].map((key) => ({ key, value: key })));
    await cache.mdel(["a"]);
    same(await other.mget(["a", "b"]), [undefined, "b"]);
  },
  async clear() {
    await cache.clear();
    same(await other.get("b"), undefined);
  },
});
