// Node. Resolves addresses with dns.lookup, which calls the system's libc and is what http and net use.
// Resolves all other record types with dns.resolve.
const dns = require('node:dns').promises;

async function ask(kind, name) {
  switch (kind) {
    case 'address':
      return (await dns.lookup(name, { all: true })).map((found) => found.address);
    case 'srv':
      return (await dns.resolveSrv(name)).map((found) => `${found.port}:${found.name}`);
    case 'txt':
      return (await dns.resolveTxt(name)).map((found) => found.join(''));
    default:
      return dns.reverse(name);
  }
}

async function main() {
  for await (const question of require('node:readline').createInterface({ input: process.stdin })) {
    const [kind, name] = question.split(' ');
    const told = await ask(kind, name).then(
      (found) => found.sort().join('\t'),
      (error) => `!${error.code}`,
    );
    console.log(told);
  }
}

main();
