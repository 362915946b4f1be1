const { default: RedisStore } = require("connect-redis-7");
const { createClient } = require("redis-4");

require("./steps").run(require("./sessions")(RedisStore, createClient));
