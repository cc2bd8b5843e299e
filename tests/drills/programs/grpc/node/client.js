#!/usr/bin/env node
// A gRPC client for harness.cluster.grpc_clients, which describes its input and output.
const readline = require("node:readline");
const grpc = require("@grpc/grpc-js");
const xds = require("@grpc/grpc-js-xds");

xds.register();
const credentials = process.env.DISCOVERY_MESH_DIR
  ? new xds.XdsChannelCredentials(grpc.credentials.createSsl())
  : grpc.credentials.createInsecure();
const clients = new Map();
const decode = (reply) => reply.subarray(2).toString(); // a short google.protobuf.StringValue

function call(word) {
  const target = word.replace(/^wait:/, "");
  if (!clients.has(target)) {
    clients.set(target, new grpc.Client(target, credentials, { "grpc.enable_http_proxy": 0 }));
  }
  const metadata = new grpc.Metadata({ waitForReady: word !== target });
  const options = { deadline: Date.now() + 30_000 };
  return new Promise((resolve) =>
    clients.get(target).makeUnaryRequest("/example.Web/Who", Buffer.from, decode, "", metadata, options, (error, reply) => {
      if (error) console.error(target, error.message);
      resolve(error ? error.code : reply);
    }),
  );
}

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const results = [];
    for (const word of line.split(" ")) results.push(await call(word));
    console.log(results.join(" "));
  }
  process.exit(0);
})();
