<?php
require __DIR__ . '/steps.php';

ini_set('session.save_handler', 'redis');

function visit(int $port, string $id): int
{
    session_save_path("tcp://127.0.0.1:$port");
    session_id($id);
    session_start();
    $visits = $_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
    session_write_close();
    return $visits;
}

step('sessions', function () {
    same(array_map(fn ($port) => visit($port, 'ada'), PORTS), [1, 2, 3]);
    same(visit(PORTS[0], 'bob'), 1);
});

step('session_destroy', function () {
    session_id('ada');
    session_start();
    session_destroy();
    same(visit(PORTS[1], 'ada'), 1);
});

step('locking', function () {
    ini_set('redis.session.locking_enabled', '1');
    ini_set('redis.session.lock_wait_time', '10000');
    ini_set('redis.session.lock_retries', '2000');
    same(together(10, fn ($port) => visit($port, 'eve')), range(1, 30));
});
