<?php
require __DIR__ . '/steps.php';
foreach (['Cache', 'Container', 'Redis'] as $component) {
    require "Illuminate/$component/autoload.php";
}

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};
use Illuminate\Container\Container;
use Illuminate\Redis\RedisManager;

// What the Cache facade stands for. Laravel's own configuration has the cache in database 1.
function cache_at(int $port, int $database = 1): Repository
{
    $server = ['host' => '127.0.0.1', 'port' => $port, 'database' => $database];
    $redis = new RedisManager(new Container(), 'phpredis', ['default' => $server]);
    return new Repository(new RedisStore($redis, 'laravel_cache'));
}

$cache = cache_at(PORTS[0]);

step('get and put', function () use ($cache) {
    $cache->putMany(['a' => 'x', 'b' => ['y']], 60);
    same($cache->many(['a', 'b']), ['a' => 'x', 'b' => ['y']]);
    same([$cache->pull('a'), $cache->get('a')], ['x', null]);
    same([$cache->remember('c', 60, fn () => 'z'), $cache->remember('c', 60, fn () => '')], ['z', 'z']);
});

step('increment', function () {
    same(together(10, fn ($port) => cache_at($port)->increment('visits')), range(1, 30));
});

step('add', function () use ($cache) {
    same(together(1, fn ($port) => cache_at($port)->add('once', 'x', 60)), [false, false, true]);
    same($cache->get('once'), 'x');
});

step('RateLimiter', function () use ($cache) {
    // The first hit is made alone, because Laravel has a race there, on Redis too: A adds the
    // counter, B increments it to 1, takes it for expired, and puts 1 over the hits made since.
    $limiter = new RateLimiter($cache);
    same($limiter->hit('login', 600), 1);
    same(together(10, fn ($port) => (new RateLimiter(cache_at($port)))->hit('login', 600)), range(2, 31));
    same([$limiter->tooManyAttempts('login', 31), $limiter->tooManyAttempts('login', 32)], [true, false]);
});

step('lock', function () {
    $count = function ($port) {
        $cache = cache_at($port);
        return $cache->lock('job', 600)->block(20, function () use ($cache) {
            $cache->put('guarded', $count = $cache->get('guarded', 0) + 1);
            return $count;
        });
    };
    same(together(5, $count), range(1, 15));
});

step('flush of database 1', function () use ($cache) {
    $zero = cache_at(PORTS[1], 0);
    $zero->put('c', 'kept');
    $cache->flush();
    same([$cache->get('c'), $zero->get('c')], [null, 'kept']);
});

step('tags', function () use ($cache) {
    $cache->tags(['people'])->put('ada', 'x', 60);
    same($cache->tags(['people'])->get('ada'), 'x');
    $cache->tags(['people'])->flush();
    same($cache->tags(['people'])->get('ada'), null);
});
