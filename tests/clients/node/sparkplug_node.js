// A Sparkplug edge node on npm's sparkplug-client, driven by JSON lines: see harness/sparkplug.py.
const readline = require("readline");
const sparkplug = require("sparkplug-client");

const [host, port, groupId, edgeNode] = process.argv.slice(2);
const serverUrl = `tcp://${host}:${port}`;
const clientId = `${groupId}-${edgeNode}`;
const client = sparkplug.newClient({ serverUrl, groupId, edgeNode, clientId, username: "", password: "", keepalive: 600 });

client.once("birth", async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const { kind, device, metrics, algorithm } = JSON.parse(line);
    const payload = { timestamp: Date.now(), metrics };
    const options = algorithm ? { compress: true, algorithm } : undefined;
    if (device) client[`publishDevice${kind}`](device, payload, options);
    else client[`publishNode${kind}`](payload, options);
  }
  process.exit(0);
});
