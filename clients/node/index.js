// Loads each missing key once for all processes that share a Larder cluster. `index.d.ts` documents the interface.

"use strict";

const { Cache } = require("./cache");
const { JsonCodec, PlainJsonCodec, RichCodec } = require("./codecs");

module.exports = { Cache, JsonCodec, PlainJsonCodec, RichCodec };
