<?php
// What the PHP programs share: the nodes, and how a step is run and reported.

define('PORTS', array_map('intval', explode(',', getenv('REDIS_PORTS'))));

set_error_handler(function ($level, $message) {
    if (error_reporting() & $level) {
        throw new ErrorException($message);
    }
}, E_WARNING | E_NOTICE);

// It does not echo: PHP would take that for a page, after which no session can start.
function step(string $name, callable $work): void
{
    try {
        $work();
        fwrite(STDOUT, "ok - $name\n");
    } catch (Throwable $error) {
        fwrite(STDERR, "$error\n");
        fwrite(STDOUT, "not ok - $name # " . strtr($error->getMessage(), "\n", ' ') . "\n");
    }
}

function same($got, $wanted): void
{
    if ($got !== $wanted) {
        throw new Exception(json_encode($got) . ' instead of ' . json_encode($wanted));
    }
}

// The results of calling $work($port) so many times for each node, in a process for each.
function together(int $times, callable $work): array
{
    $pipes = [];
    foreach (PORTS as $port) {
        [$pipes[], $pipe] = stream_socket_pair(STREAM_PF_UNIX, STREAM_SOCK_STREAM, 0);
        if (pcntl_fork() === 0) {
            try {
                fwrite($pipe, serialize(array_map(fn () => $work($port), range(1, $times))));
            } catch (Throwable $error) {
                fwrite($pipe, serialize([$error->getMessage()]));
            }
            exit;
        }
        fclose($pipe);
    }
    $results = array_merge(...array_map(fn ($pipe) => unserialize(stream_get_contents($pipe)), $pipes));
    sort($results);
    return $results;
}
