// Call the agent on localhost with node-consul and its default settings.
// Arguments: the package's directory, and this host's name and address.
const assert = require("node:assert");
const [directory, node, address] = process.argv.slice(2);
const Consul = require(directory);
const consul = new Consul();

// Watch the passing instances until this host has `count`, and return those.
function waitForInstances(count) {
  return new Promise((resolve, reject) => {
    const watch = consul.watch({method: consul.health.service, options: {service: "js", passing: true}});
    watch.on("error", reject);
    watch.on("change", (entries) => {
      const local = entries.filter((entry) => entry.Node.Node === node);
      if (local.length !== count) return;
      watch.end();
      resolve(local);
    });
  });
}

async function main() {
  assert.strictEqual((await consul.agent.self()).Config.NodeName, node);
  await consul.agent.service.register({name: "js", port: 8080, check: {tcp: "localhost:8080", interval: "1s"}});
  const [entry] = await waitForInstances(1);
  assert.deepStrictEqual([entry.Node.Address, entry.Service.Address], [address, ""]);
  assert.deepStrictEqual(Object.keys(await consul.agent.service.list()), ["js"]);

  await consul.agent.maintenance({enable: true, reason: "reboot"});
  await waitForInstances(0);
  await consul.agent.maintenance({enable: false});
  await waitForInstances(1);

  const key = `js/${node}`;
  const {ID: session} = await consul.session.create({ttl: "30s", behavior: "delete"});
  assert.strictEqual((await consul.session.get(session)).Node, node);
  assert.strictEqual(await consul.kv.set({key, value: "mine", acquire: session}), true);
  const held = await consul.kv.get(key);
  assert.deepStrictEqual([held.Value, held.Session], ["mine", session]);
  await consul.session.destroy(session);
  assert.strictEqual(await consul.kv.get(key), undefined);
  console.log("done");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
