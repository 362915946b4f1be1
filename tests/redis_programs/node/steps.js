// What the Node.js programs share: the nodes, and how steps are run and reported.
const { once } = require("node:events");

exports.same = require("node:assert").deepStrictEqual;
exports.urls = process.env.REDIS_PORTS.split(",").map((port) => `redis://127.0.0.1:${port}`);

// Runs the steps in order, and ends the process.
exports.run = async (steps) => {
  for (const [name, work] of Object.entries(steps)) {
    try {
      await work();
      console.log(`ok - ${name}`);
    } catch (error) {
      console.error(error);
      console.log(`not ok - ${name} # ${String(error).replace(/\s+/g, " ").slice(0, 300)}`);
    }
  }
  process.exit();
};

// The results of calling work(node) so many times for each node, all nodes at once.
exports.together = async (times, work) => {
  const results = [];
  const row = async (_, node) => {
    for (let n = 0; n < times; n++) results.push(await work(node));
  };
  await Promise.all(exports.urls.map(row));
  return results;
};

// Starts an Express application, and returns its address.
exports.serve = async (app) => {
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
};
