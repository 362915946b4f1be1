<?php
require __DIR__ . '/steps.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

use Symfony\Component\Cache\Adapter\{RedisAdapter, RedisTagAwareAdapter, TagAwareAdapter};
use Symfony\Component\Lock\{LockFactory, Store\RedisStore};

$redis = RedisAdapter::createConnection('redis://127.0.0.1:' . PORTS[0]);

function invalidates($cache): void
{
    $get = fn ($value) => $cache->get('page', function ($item) use ($value) {
        $item->tag('pages');
        return $value;
    });
    same([$get('first'), $get('second')], ['first', 'first']);
    $cache->invalidateTags(['pages']);
    same($get('third'), 'third');
}

step('RedisAdapter', function () use ($redis) {
    $cache = new RedisAdapter($redis, 'app', 3600);
    same([$cache->get('key', fn () => 1), $cache->get('key', fn () => 2)], [1, 1]);
    $cache->delete('key');
    same($cache->get('key', fn () => 3), 3);
    $cache->clear();
    same($cache->hasItem('key'), false);
});

step('TagAwareAdapter', fn () => invalidates(new TagAwareAdapter(new RedisAdapter($redis, 'any'))));

step('RedisTagAwareAdapter', fn () => invalidates(new RedisTagAwareAdapter($redis, 'tagged')));

step('Lock', function () use ($redis) {
    $factory = new LockFactory(new RedisStore($redis));
    [$lock, $rival] = [$factory->createLock('invoice'), $factory->createLock('invoice')];
    same([$lock->acquire(), $rival->acquire()], [true, false]);
    $lock->release();
    same($rival->acquire(), true);
});
