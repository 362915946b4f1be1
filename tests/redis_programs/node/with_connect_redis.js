const { RedisStore } = require("connect-redis");
const { createClient } = require("redis");

require("./steps").run(require("./sessions")(RedisStore, createClient));
