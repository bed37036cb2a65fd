<?php
// PHP. Resolves addresses with gethostbynamel (IPv4 only), and all other record types with dns_get_record.
function ask(string $kind, string $name): array|false
{
    switch ($kind) {
        case 'address':
            return gethostbynamel($name);
        case 'srv':
            $records = dns_get_record($name, DNS_SRV);
            return $records ? array_map(fn($found) => "$found[port]:$found[target]", $records) : $records;
        case 'txt':
            $records = dns_get_record($name, DNS_TXT);
            return $records ? array_column($records, 'txt') : $records;
        default:
            $found = gethostbyaddr($name);
            return $found === $name ? false : [$found];
    }
}

while (($question = fgets(STDIN)) !== false) {
    [$kind, $name] = explode(' ', trim($question));
    $found = @ask($kind, $name);
    if (!$found) {
        echo $found === false ? "!false\n" : "!empty list\n";
        continue;
    }
    sort($found);
    echo implode("\t", $found), "\n";
}
