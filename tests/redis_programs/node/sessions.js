// The steps for both versions of connect-redis.
const { promisify } = require("node:util");
const express = require("express");
const session = require("express-session");
const { same, serve, urls } = require("./steps");

module.exports = (RedisStore, createClient) => {
  const client = createClient({ url: urls[0] });
  const store = new RedisStore({ client, prefix: "myapp:" });
  const ask = (method, ...args) => promisify(store[method]).call(store, ...args);
  const app = express();
  app.use(session({ store, resave: false, saveUninitialized: false, secret: "keyboard cat" }));
  app.get("/visit", (req, res) => res.json((req.session.visits = (req.session.visits ?? 0) + 1)));
  app.get("/peek", (req, res) => res.json(req.session.visits ?? 0));
  app.get("/logout", (req, res) => req.session.destroy(() => res.json(0)));

  return {
    async sessions() {
      await client.connect();
      const site = await serve(app);
      const first = await fetch(`${site}/visit`);
      const headers = { cookie: first.headers.get("set-cookie").split(";")[0] };
      const seen = [await first.json()];
      for (const page of ["visit", "peek", "visit", "logout", "peek"])
        seen.push(await (await fetch(`${site}/${page}`, { headers })).json());
      same(seen, [1, 2, 2, 3, 0, 0]);
    },
    async length() {
      for (let n = 0; n < 300; n++) await ask("set", `id${n}`, { cookie: {}, n });
      same([await ask("length"), (await ask("all")).length], [300, 300]);
    },
    async clear() {
      await ask("clear");
      same(await ask("length"), 0);
    },
  };
};
